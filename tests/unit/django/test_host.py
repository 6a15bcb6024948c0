"""A Django project in a realistic host: PgBouncer in transaction mode, Sentry, mail to the admins, and a launcher."""

import json
import os
import signal
import uuid

import pytest
from cryptography.fernet import Fernet

from taskmq._handlers.error_reports import OMITTED_MESSAGE
from tests.support.launchers import launch
from tests.support.pgbouncer import pgbouncer
from tests.support.waiting import until
from tests.unit.celery.project import Project

SENTRY = """
import json, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

class FileTransport(Transport):
    def capture_envelope(self, envelope):
        with open("events", "a") as file:
            for item in envelope.items:
                print(json.dumps(item.payload.json, default=str), file=file)

def start_sentry(**options):
    sentry_sdk.init(dsn="http://key@sentry.invalid/1", transport=FileTransport, send_client_reports=False, **options)
"""
SETTINGS = """
import json, os
from reports import LoggingIntegration, start_sentry

SECRET_KEY = "not secret"
INSTALLED_APPS = ["taskmq.django", "shop"]
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
TASKS = {"default": {"BACKEND": "taskmq.django.TaskmqBackend"}}
ADMINS = [("Ada", "ada@example.org")]
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "mail"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "console": {"class": "logging.StreamHandler"},
        "mail": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR", "include_html": True},
    },
    "root": {"handlers": ["console", "mail"], "level": "DEBUG"},
    "loggers": {"django": {"handlers": []}, "django.template": {"level": "INFO"}},
}
start_sentry(**{
    "defaults": {},
    "events without stacks": {"integrations": [LoggingIntegration(event_level=40)], "attach_stacktrace": False},
    "events with stacks": {
        "integrations": [LoggingIntegration(event_level=40)], "attach_stacktrace": True, "add_full_stack": True
    },
}[os.environ.get("SENTRY", "defaults")])
"""
TASKS = """
import os
from typing import Annotated
from taskmq import Encrypted, Retry
from taskmq.django import get_app
from django.tasks import task
from django.tasks.signals import task_finished

once = Retry(max_attempts=1)

@task(retry=once)
def write_letter(diagnosis: Annotated[str, Encrypted]):
    raise ConnectionError("the printer is offline")

@task(retry=once)
async def send_letter(diagnosis: Annotated[str, Encrypted]):
    raise ConnectionError("the post office is closed")

@task(retry=once)
async def diagnose() -> Annotated[str, Encrypted]:
    return os.environ["DIAGNOSIS"]

@task(retry=once)
def connect():
    url = "postgresql://ada:" + os.environ["PASSWORD"] + "@crm/crm"
    raise OSError("cannot reach " + url)

@task(retry=once)
def divide():
    return 1 / 0

def break_receiver(task_result, **_):
    raise RuntimeError("the receiver is broken")

if os.environ.get("INSTRUMENT"):
    from taskmq.sentry import instrument
    instrument(get_app())
else:
    task_finished.connect(break_receiver)
"""
SETUP = "import django, os; django.setup(); from shop.tasks import *\n"


def make_project(folder, database, **environment):
    (folder / "shop").mkdir()
    modules = {"reports": SENTRY, "settings": SETTINGS, "shop/__init__": "", "shop/tasks": TASKS}
    environment |= {"DATABASE": json.dumps(database), "TASKMQ_ENCRYPTION_KEYS": Fernet.generate_key().decode()}
    return Project(folder, modules, DJANGO_SETTINGS_MODULE="settings", **environment)


def sqlite_project(folder, **environment):
    return make_project(folder, {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/site.db"}, **environment)


@pytest.mark.parametrize(("sentry", "pool"), [("defaults", "processes"), ("events with stacks", "asyncio")])
def test_project_migrates_fails_and_stops_without_showing_a_secret(tmp_path, sentry, pool):
    pooler = pgbouncer()
    schema = pooler.server.place(uuid.uuid4().hex)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": schema, "USER": "postgres", "HOST": pooler.folder}
    database |= {"PORT": 6432, "DISABLE_SERVER_SIDE_CURSORS": True}
    secrets = {"DIAGNOSIS": "measles-in-ward-7", "PASSWORD": "correct-horse"}
    project = make_project(tmp_path, database, SENTRY=sentry, **secrets)
    logs = ""
    try:
        for _ in range(2):
            migration = project.run("-m", "django", "migrate")
            assert migration.returncode == 0, migration.stderr
            logs += migration.stdout + migration.stderr
    finally:  # other tests use this schema later
        pooler.server.execute("DROP TABLE IF EXISTS django_migrations", schema)
    calls = "[letter.enqueue(os.environ['DIAGNOSIS']) for letter in (write_letter, send_letter)]\n"
    logs += project.run("-c", SETUP + calls + "diagnose.enqueue(); connect.enqueue(); divide.enqueue()").stderr
    arguments = ["-m", "django", "taskmq", "worker", f"--pool={pool}", "--concurrency=1"]
    with launch("uv", arguments, tmp_path, project.environment) as process:
        until(lambda: (tmp_path / "output").read_text().count("a hook of after_run failed") >= 5, timeout=90)
        os.killpg(process.pid, signal.SIGTERM)
        assert process.wait(60) == 0
    reports = {
        "logs": logs + (tmp_path / "output").read_text(),
        "events": "\n".join(project.lines("events")),
        "mail": "".join(path.read_text() for path in (tmp_path / "mail").iterdir()).replace("=\n", ""),
    }
    for name, text in reports.items():
        for secret in secrets.values():
            assert secret not in text, (name, text[: text.index(secret)][-600:])
    assert all("the printer is offline" in reports[name] for name in ("logs", "mail"))
    if sentry != "defaults":  # by default, sentry-sdk 3 makes no events of log records
        errors = [event["exception"]["values"][-1] for event in events(project) if "exception" in event]
        assert [error["value"] for error in errors if error["type"] == "ConnectionError"] == [OMITTED_MESSAGE] * 2
        division = next(error for error in errors if error["type"] == "ZeroDivisionError")
        assert division["stacktrace"]["frames"][-1]["function"] == "divide"


def events(project):
    return [event for event in map(json.loads, project.lines("events")) if event and "event_id" in event]


def test_instrumented_django_task_is_one_event(tmp_path):
    project = sqlite_project(tmp_path, SENTRY="events without stacks", INSTRUMENT="1")
    worker = "from django.core.management import call_command; call_command('taskmq', 'worker', '--burst')"
    project.script(SETUP + "write_letter.enqueue('measles'); divide.enqueue()\n" + worker)
    errors = sorted(event["exception"]["values"][-1]["type"] for event in events(project))
    assert errors == ["ConnectionError", "ZeroDivisionError"]


@pytest.mark.parametrize(
    "options", ["", "auto_enabling_integrations=False, integrations=[reports.LoggingIntegration(event_level=40)]"]
)
def test_instrumented_celery_task_is_one_event(tmp_path, options):
    module = f"""
        import os, celery, reports, taskmq.celery, taskmq.sentry
        reports.start_sentry({options})
        app = celery.Celery("shop", broker="taskmq://")
        taskmq.sentry.instrument(taskmq.celery.app_for(app))

        @app.task
        def divide():
            return 1 / 0
    """
    project = Project(tmp_path, {"reports": SENTRY, "shop": module}, TASKMQ_URL=f"sqlite:///{tmp_path}/tasks.db")
    project.script("import shop; shop.divide.delay()")
    assert project.run("-m", "taskmq", "worker", "shop:app", "--burst", "--concurrency=1").returncode == 0
    assert [event["exception"]["values"][-1]["type"] for event in events(project)] == ["ZeroDivisionError"]


def test_command_accepts_djangos_settings_after_its_name(tmp_path):
    output = sqlite_project(tmp_path).script(
        SETUP
        + """
from django.core.management import execute_from_command_line

divide.enqueue()
execute_from_command_line(["manage.py", "taskmq", "status", "--settings", "settings", "--json", "--pythonpath=."])
"""
    )
    assert '"default"' in output


@pytest.mark.parametrize(
    ("engine", "options", "concurrency"),
    [("postgresql", {}, 32), ("postgresql", {"pool": True}, 100), ("sqlite3", {}, 100)],
)
def test_default_concurrency_leaves_connections_for_the_site(tmp_path, engine, options, concurrency):
    output = sqlite_project(tmp_path).script(
        SETUP
        + f"""
from django.db import connections
from taskmq.django import get_app

connections.settings["other"] = {{"ENGINE": "django.db.backends.{engine}", "OPTIONS": {options}}}
workers = get_app().worker(pool="asyncio"), get_app().worker(pool="asyncio", concurrency=200)
print(*(worker.options.concurrency for worker in workers), workers[0].options.aging_priority)
"""
    )
    assert output.split() == [str(concurrency), "200", "4"]


def test_call_command_returns_and_leaves_the_app_open(tmp_path):
    output = sqlite_project(tmp_path).script(
        SETUP
        + """
import io
from django.core.management import CommandError, call_command

divide.enqueue()
status = io.StringIO()
call_command("taskmq", "status", stdout=status)
assert "default" in status.getvalue()
try:
    call_command("taskmq", "task", "show", "0" * 32)
except CommandError as error:
    print(error.returncode)
assert "TASKMQ_APP" not in os.environ
divide.enqueue()
print(len(list(get_app().tasks())))
"""
    )
    assert output.split() == ["3", "2"]


def test_project_without_a_database_fails_only_when_it_uses_the_store(tmp_path):
    code = "@get_app().cron('0 3 * * *')\ndef clean(): pass\nprint('declared'); divide.enqueue()"
    result = make_project(tmp_path, {}).run("-c", SETUP + code)
    assert result.stdout == "declared\n", result.stderr
    assert "ImproperlyConfigured: tasks cannot be kept in the database 'default'" in result.stderr
