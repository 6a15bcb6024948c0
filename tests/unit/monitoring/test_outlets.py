"""Send a URL's password and an encrypted value through every outlet, and compare the result with the manual's table."""

import json
import re
import socket
from pathlib import Path

import pytest
from cryptography.fernet import Fernet

from tests.unit.celery.project import ROOT, Project

SECRETS = {"QUOTED": "correct-horse", "VARIABLE": "battery-staple", "ENCRYPTED": "measles-in-ward-7"}
"""In the sequence of the table's columns."""
REPORTS = """
import json, os, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

class FileTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        with open(f"envelopes-{os.environ['INSTRUMENT']}", "ab") as file:
            file.write(envelope.serialize())
        if event := envelope.get_event():
            with open(f"sentry-{os.environ['INSTRUMENT']}", "a") as file:
                print(json.dumps(event, default=str), file=file)

def start_sentry(**options):
    integrations = [LoggingIntegration(event_level=40)]  # besides the default ones
    sentry_sdk.init(dsn="http://key@sentry.invalid/1", transport=FileTransport, integrations=integrations, **options)
"""
SETTINGS = """
import reports

SECRET_KEY = "not secret"
INSTALLED_APPS = ["taskmq.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
TASKS = {"default": {"BACKEND": "taskmq.django.TaskmqBackend"}}
ADMINS = [("Ada", "ada@example.org")]
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "mail"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"mail": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR", "include_html": True}},
    "loggers": {"taskmq.worker": {"handlers": ["mail"]}},
}
reports.start_sentry()
"""
TASKS = """
import logging, os
from typing import Annotated
import sqlalchemy
from django.db import connection
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor
import taskmq.sentry, taskmq.trace
from taskmq import Encrypted, Retry
from taskmq.django import get_app
from django.tasks import task

once = Retry(max_attempts=1)

@task(retry=once)
def quote():
    url = "https://shop:" + os.environ["QUOTED"] + "@hooks.example/orders"
    raise ConnectionError("failure 1 \\x1b[2J at " + url)

@task(retry=once)
def keep():
    url = "https://shop:" + os.environ["VARIABLE"] + "@hooks.example/orders"
    logging.getLogger("shop").warning("%s is slow", url)
    raise ConnectionError("failure 2")

@task(retry=once)
def write(diagnosis: Annotated[str, Encrypted]):
    with sqlalchemy.create_engine("sqlite://").begin() as clinic, connection.cursor() as cursor:
        clinic.execute(sqlalchemy.text("SELECT :diagnosis"), {"diagnosis": diagnosis})
        cursor.execute("SELECT %s", [diagnosis])
    raise ConnectionError("failure 3")

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(out=open("spans", "a"))))
taskmq.trace.instrument(get_app(), tracer_provider=provider)
if os.environ["INSTRUMENT"] == "yes":
    taskmq.sentry.instrument(get_app())
"""
SETUP = "import django, os; django.setup(); from shop.tasks import *\n"
COMMANDS = """
from django.core.management import call_command
for command in ("failed list", "task list", "doctor"):
    try:
        call_command("taskmq", *command.split())
    except Exception:
        pass
for task in get_app().tasks():
    for command in ("task show", "why"):
        call_command("taskmq", *command.split(), task.id)
"""
PAGES = """
from tests.unit.web.shop import opened
with opened(get_app()) as visitor:
    for page in ("/", "/tasks", "/failures", *(f"/tasks/{task.id}" for task in get_app().tasks())):
        print(visitor.get(page).body.decode())
"""


def documented_outlets():
    """Return, for each row of the manual's table, whether the outlet shows each secret."""
    section = (ROOT / "docs/operation/logs.md").read_text().partition("## Secrets")[2]
    rows = [line.strip("| ").split(" | ") for line in re.findall(r"^\| .*", section, re.MULTILINE)][1:]
    return {outlet: [cell == "**shown**" for cell in cells] for outlet, *cells in rows}


def test_each_outlet_shows_only_the_secrets_that_the_manual_lists(tmp_path):
    (tmp_path / "shop").mkdir()
    modules = {"reports": REPORTS, "settings": SETTINGS, "shop/__init__": "", "shop/tasks": TASKS}
    key = Fernet.generate_key().decode()
    project = Project(tmp_path, modules, DJANGO_SETTINGS_MODULE="settings", TASKMQ_ENCRYPTION_KEYS=key, **SECRETS)
    logs = {}
    for log_format, is_instrumented in (("text", "no"), ("json", "yes")):
        project.environment["INSTRUMENT"] = is_instrumented
        project.script(SETUP + "quote.enqueue(); keep.enqueue(); write.enqueue(os.environ['ENCRYPTED'])")
        logs[log_format] = project.run("-m", "django", "taskmq", "worker", "--burst", "--log-format", log_format).stderr
    outputs = {
        "the worker's log, as text": logs["text"],
        "the worker's log, as JSON": logs["json"],
        "spans": (tmp_path / "spans").read_text(),
        "Sentry with `instrument`": (tmp_path / "envelopes-yes").read_text(),
        "Sentry without `instrument`": (tmp_path / "envelopes-no").read_text(),
        "Django's mail to the admins, as HTML": "".join(map(Path.read_text, (tmp_path / "mail").iterdir())),
        "commands": project.script(SETUP + COMMANDS),
        "the dashboard": project.script(SETUP + PAGES),
    }
    outputs = {outlet: text.replace("=\n", "") for outlet, text in outputs.items()}
    for outlet, text in outputs.items():
        assert "failure 1" in text, outlet
        assert "failure 2" in text, outlet
    assert "\x1b" not in logs["text"] + logs["json"]
    assert "is slow" in logs["json"]
    shown = {outlet: [secret in text for secret in SECRETS.values()] for outlet, text in outputs.items()}
    assert shown == documented_outlets()


REPORTING_HANDLERS = """
import asyncio, logging, os, threading
from typing import Annotated
import reports, sentry_sdk, sqlalchemy, taskmq.sentry
from taskmq import App, Encrypted, Retry, current

reports.start_sentry(traces_sample_rate=1.0, before_send=lambda event, hint: event)
app = App("sqlite:///tasks.db", retry=Retry(max_attempts=1))
if os.environ["INSTRUMENT"] == "yes":
    taskmq.sentry.instrument(app)
engine = sqlalchemy.create_engine("sqlite:///clinic.db")

def report(value):
    with sentry_sdk.start_span(name="write the letter"), engine.begin() as connection:
        connection.execute(sqlalchemy.text(f"SELECT '{value}', :value"), {"value": value})
        try:
            connection.execute(sqlalchemy.text("SELECT :value FROM missing"), {"value": value})
        except sqlalchemy.exc.OperationalError:
            sentry_sdk.capture_exception()
    sentry_sdk.capture_message("the template is out of date")
    sentry_sdk.capture_message(f"no template for {value}")
    logging.getLogger("clinic").error("cannot print %s", value, extra={"diagnosis": value})
    logging.getLogger("clinic").warning(f"cannot print {value}")
    sentry_sdk.logger.info("printing {diagnosis}", diagnosis=value)

def report_and_fail(value):
    report(value)
    thread = threading.Thread(target=report, args=[value])
    thread.start()
    thread.join()
    raise KeyError(value)

def look_up() -> Annotated[str, Encrypted]:
    return os.environ["ENCRYPTED"]

@app.task
def from_argument(diagnosis: Annotated[str, Encrypted]):
    report_and_fail(diagnosis)

@app.task
async def from_checkpoint():
    report_and_fail(await current().acheckpoint("look up", look_up))

@app.task
def without_secrets(value: str):
    report_and_fail(value)

app.enqueue_many([from_argument.message(os.environ["ENCRYPTED"]), from_checkpoint.message()])
with app.worker(concurrency=1) as worker:
    worker.drain(60)
    without_secrets.enqueue(os.environ["VARIABLE"])
    worker.drain(60)
sentry_sdk.flush()
"""


@pytest.mark.parametrize("is_instrumented", ["yes", "no"])
def test_sentry_gets_no_value_of_an_attempt_with_secrets(tmp_path, is_instrumented):
    key, modules = Fernet.generate_key().decode(), {"reports": REPORTS, "clinic": REPORTING_HANDLERS}
    project = Project(tmp_path, modules, TASKMQ_ENCRYPTION_KEYS=key, INSTRUMENT=is_instrumented, **SECRETS)
    project.script("import clinic")
    envelopes = (tmp_path / f"envelopes-{is_instrumented}").read_text()
    assert SECRETS["ENCRYPTED"] not in envelopes
    events = [json.loads(line) for line in project.lines(f"sentry-{is_instrumented}")]
    filtered_events = [event for event in events if "taskmq.has_encrypted_values" in event.get("tags", ())]
    assert [event.get("message") for event in filtered_events].count("the template is out of date") == 4
    assert '"body":"cannot print %s"' in envelopes
    # The next task of the same thread keeps its variables, breadcrumbs, messages, log lines and spans.
    value = SECRETS["VARIABLE"]
    event = next(event for event in events if event.get("message") == f"no template for {value}")
    assert value in str(event["breadcrumbs"])
    assert value in str(event["threads"])
    assert f'"body":"cannot print {value}"' in envelopes
    assert f'"name":"SELECT \'{value}\', ?"' in envelopes


@pytest.mark.parametrize("scheme", ["postgresql", "mysql", "redis", "amqp"])
def test_password_of_a_store_that_is_down_does_not_reach_sentry(tmp_path, scheme):
    program = """
        import reports, sentry_sdk, taskmq
        app = taskmq.App()
        reports.start_sentry()

        def view(order):
            try:
                app.ref("mail").enqueue(order)
            except taskmq.TaskMQError:
                sentry_sdk.capture_exception()

        view("order-" + "7")
    """
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        url = f"{scheme}://shop:{SECRETS['QUOTED']}@127.0.0.1:{closed_port.getsockname()[1]}/1"
        options = "?timeout=0.2" if scheme in ("postgresql", "mysql") else ""
        project = Project(tmp_path, {"reports": REPORTS}, TASKMQ_URL=url + options, INSTRUMENT="yes")
        project.script(program)
    (event,) = project.lines("sentry-yes")
    assert SECRETS["QUOTED"] not in event
    assert "order-7" in event  # the program's own variables stay


def test_password_does_not_reach_sentrys_logs(tmp_path):
    program = """
        import logging, os, sentry_sdk, taskmq, taskmq.sentry
        from sentry_sdk.integrations.logging import LoggingIntegration

        class FileTransport(sentry_sdk.Transport):
            def capture_envelope(self, envelope):
                with open("envelopes", "ab") as file:
                    file.write(envelope.serialize())

        sentry_sdk.init("http://key@sentry.invalid/1", transport=FileTransport, integrations=[LoggingIntegration()])
        taskmq.sentry.instrument(taskmq.App("memory://"))
        logging.getLogger("shop").warning("posting to %s", "https://acme:" + os.environ["QUOTED"] + "@hooks.example/")
        sentry_sdk.flush()
    """
    Project(tmp_path, {}, **SECRETS).script(program)
    envelopes = (tmp_path / "envelopes").read_text()
    assert "posting to https://acme:***@hooks.example/" in envelopes
    assert SECRETS["QUOTED"] not in envelopes


@pytest.mark.parametrize("drops_copy", [False, True])
@pytest.mark.parametrize("framework", ["django", "celery"])
def test_failed_task_is_one_event_whether_or_not_before_send_drops_the_loggers_copy(tmp_path, framework, drops_copy):
    start = f"""reports.start_sentry(
        auto_enabling_integrations=False,
        before_send=lambda event, hint: None if {drops_copy} and "logger" in event else event,
    )"""
    if framework == "django":
        (tmp_path / "shop").mkdir()
        modules = {
            "settings": SETTINGS.replace("reports.start_sentry()", start),
            "shop/__init__": "",
            "shop/tasks": TASKS,
        }
        environment, worker = {"DJANGO_SETTINGS_MODULE": "settings", **SECRETS}, ["django", "taskmq", "worker"]
        enqueue = SETUP + "keep.enqueue()"
    else:
        module = f"""import celery, reports, taskmq.celery, taskmq.sentry\n{start}
app = celery.Celery("shop", broker="taskmq://")
taskmq.sentry.instrument(taskmq.celery.app_for(app))

@app.task
def keep():
    raise ConnectionError("failure 2")
"""
        modules, environment = {"shop": module}, {"TASKMQ_URL": f"sqlite:///{tmp_path}/tasks.db"}
        worker, enqueue = ["taskmq", "worker", "shop:app", "--concurrency=1"], "import shop; shop.keep.delay()"
    project = Project(tmp_path, {"reports": REPORTS, **modules}, INSTRUMENT="yes", **environment)
    project.script(enqueue)
    assert project.run("-m", *worker, "--burst").returncode == 0
    assert ["failure 2" in event for event in project.lines("sentry-yes")] == [True]
