"""``taskmq worker`` with a Celery app: time limits, crashes, Django and django-celery-beat."""

import signal
from pathlib import Path

import pytest

from taskmq import App, TaskState
from taskmq._utils import system
from tests.support.waiting import until
from tests.unit.celery.project import Project

WORKER = ("-m", "taskmq", "worker", "proj:app", "--log-level", "warning")
NOTE = """
def note(text):
    with open("log", "a") as log:
        print(text, file=log)
"""
PLAIN = """
import os, time
import taskmq.celery
from celery import Celery, exceptions, signals
from notes import note

app = Celery("proj", broker="taskmq://", backend="file://" + os.getcwd())
signals.worker_process_init.connect(lambda **_: note("process"), weak=False)
signals.worker_ready.connect(lambda **_: note("ready"), weak=False)
signals.worker_shutdown.connect(lambda **_: note("shutdown"), weak=False)
signals.task_revoked.connect(lambda terminated, **_: note(f"terminated {terminated}"), weak=False)

@app.task
def sleep(name):
    note(name)
    try:
        time.sleep(0 if open("log").read().count(name) > 1 else 100)
    except exceptions.SoftTimeLimitExceeded:
        return "soft"

@app.task(acks_late=True)
def sleep_again(name):
    sleep(name)

@app.task
def crash(name):
    note(name)
    if open("log").read().count(name) == 1:
        os._exit(1)

@app.task(acks_late=True, reject_on_worker_lost=True)
def crash_again(name):
    crash(name)

@app.task(bind=True, retry_on_worker_lost=True, max_retries=2, default_retry_delay=0.1)
def crash_always(self):
    note(f"retry {self.request.retries}")
    os._exit(1)

@app.task
def wait_for_release():
    note("waiting")
    while not os.path.exists("release"):
        time.sleep(0.02)

@app.task
def on_error(request, error, traceback):
    note(f"{request.args[0]}: {type(error).__name__}")

def outcome(result):
    return type(result.get(timeout=60, interval=0.05, propagate=False)).__name__
"""


def store_url(folder: Path) -> str:
    return f"sqlite:///{folder}/q.db"


def plain(folder: Path) -> Project:
    return Project(folder, {"proj": PLAIN, "notes": NOTE}, TASKMQ_URL=store_url(folder), TASKMQ_LEASE="3")


def test_time_limits_crashes_and_terminate_behave_as_in_celery(tmp_path: Path) -> None:
    project = plain(tmp_path)
    with project.process(*WORKER, "--concurrency", "2"):
        output = project.script("""
            from proj import *
            results = [
                sleep.apply_async(["gentle"], soft_time_limit=0.5),
                sleep.apply_async(["hard"], time_limit=0.5, link_error=on_error.s()),
                crash.delay("once"),
                crash_again.delay("twice"),
                crash_always.delay(),
            ]
            print(*map(outcome, results))
            doomed = sleep.delay("doomed")
            while "doomed" not in open("log").read():
                time.sleep(0.05)
            doomed.revoke(terminate=True)
            print(outcome(doomed))
        """)
        until(lambda: {"terminated True", "hard: TimeLimitExceeded"} <= set(project.lines()))
    assert output.split() == [
        "str",
        "TimeLimitExceeded",
        "WorkerLostError",
        "NoneType",
        "WorkerLostError",
        "TaskRevokedError",
    ]
    assert [line for line in project.lines() if line.startswith("retry")] == ["retry 0", "retry 1", "retry 2"]
    assert [project.lines().count(line) for line in ("once", "twice", "ready", "shutdown")] == [1, 2, 1, 1]
    assert project.lines().count("process") >= 2


def test_killed_worker_repeats_only_acks_late_tasks_and_calls_error_links(tmp_path: Path) -> None:
    project = plain(tmp_path)
    project.script("""
        from proj import *
        sleep.apply_async(["early"], link_error=on_error.s())
        sleep_again.delay("late")
        Celery(broker="taskmq://", autofinalize=False).send_task("proj.sleep_again", ["foreign"])
        sender = Celery(broker="taskmq://", autofinalize=False)
        sender.conf.task_acks_late = True
        sender.send_task("proj.sleep", ["overridden"], link_error=on_error.s())
    """)
    with project.process(*WORKER, "--pool", "threads", "--concurrency", "4") as worker:
        until(lambda: {"early", "late", "foreign", "overridden"} <= set(project.lines()), timeout=60)
        worker.kill()
    expected = {"early": 1, "late": 2, "foreign": 2, "early: WorkerLostError": 1}
    expected |= {"overridden": 1, "overridden: WorkerLostError": 1}
    with project.process(*WORKER, "--pool", "threads"):
        until(lambda: {line: project.lines().count(line) for line in expected} == expected, timeout=60)


def test_celerys_own_worker_and_beat_refuse_to_start(tmp_path: Path) -> None:
    project = plain(tmp_path)
    for command, advice in (("worker", "run `taskmq worker"), ("beat", "taskmq_beat = False")):
        done = project.run("-m", "celery", "-A", "proj", command)
        assert (done.returncode, advice in done.stdout + done.stderr) == (1, True), done.stderr


SETTINGS = """
SECRET_KEY = "test"
USE_TZ = True
TIME_ZONE = "UTC"
INSTALLED_APPS = ["django_celery_beat"]
# A deferred transaction that reads and then writes fails immediately if a worker has written in between.
OPTIONS = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db", "OPTIONS": OPTIONS}}
CELERY_BROKER_URL = "taskmq://"
CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
CELERY_TASKMQ_PRIORITIES = "rabbitmq"
"""
DJANGO = """
import taskmq.celery
from celery import Celery, shared_task
from notes import note

app = Celery("proj")
app.config_from_object("django.conf:settings", namespace="CELERY")

@shared_task
def write(text):
    note(text)
"""


def test_django_transactions_and_database_schedules(tmp_path: Path) -> None:
    project = Project(
        tmp_path, {"proj": DJANGO, "settings": SETTINGS, "notes": NOTE}, DJANGO_SETTINGS_MODULE="settings"
    )
    assert project.run("-m", "taskmq", "migrate", "up", "--app", "proj:app").returncode == 0
    project.script("""
        import django, proj
        django.setup()
        from django.core.management import call_command
        from django.db import transaction
        call_command("migrate")
        from django_celery_beat.models import IntervalSchedule
        for text in ("rolled back", "committed"):
            with transaction.atomic():
                IntervalSchedule.objects.create(every=1, period="days")  # takes SQLite's write lock
                proj.write.apply_async([text], priority=3)
                transaction.set_rollback(text == "rolled back")
    """)
    with project.process(*WORKER, "--concurrency", "1"), project.process(*WORKER, "--pool", "threads"):
        until(project.lines, timeout=60)
        project.script("""
            import django
            django.setup()
            from django.utils import timezone
            from django_celery_beat.models import ClockedSchedule, IntervalSchedule, PeriodicTask
            clocked = ClockedSchedule.objects.create(clocked_time=timezone.now())
            create = PeriodicTask.objects.create
            create(name="one", task="proj.write", args='["clocked"]', clocked=clocked, one_off=True)
            interval = IntervalSchedule.objects.create(every=1, period="seconds")
            create(name="every second", task="proj.write", args='["tick"]', interval=interval)
        """)
        until(lambda: project.lines().count("tick") >= 3 and "clocked" in project.lines(), timeout=60)
    assert [line for line in project.lines() if line != "tick"] == ["committed", "clocked"]


def test_task_that_outlasts_the_grace_period_fails_in_the_result_backend(tmp_path):
    project = plain(tmp_path)
    task_id = project.script("from proj import *; print(sleep.apply_async(['long'], link_error=on_error.s()).id)")
    with project.process(*WORKER, "--concurrency", "1", "--grace", "0.2"):
        until(lambda: "long" in project.lines(), timeout=60)
    assert project.script(f"from proj import *; print(outcome(app.AsyncResult({task_id!r})))") == "WorkerLostError"
    assert "long: WorkerLostError" in project.lines()


@pytest.mark.skipif(not system.QUIT_SIGNALS, reason="this platform has no SIGQUIT")
def test_sigquit_ends_the_running_tasks_and_stores_their_outcomes(tmp_path):
    project = plain(tmp_path)
    project.script(
        "from proj import *; sleep.apply_async(['early'], link_error=on_error.s()); sleep_again.delay('late')"
    )
    with project.process(*WORKER, "--concurrency", "2") as worker:
        until(lambda: {"early", "late"} <= set(project.lines()), timeout=60)
        worker.send_signal(signal.SIGQUIT)
        assert worker.wait(60) == 0
    assert {"early: WorkerLostError", "shutdown"} <= set(project.lines())
    with App(store_url(tmp_path)) as app:
        assert [task.state for task in app.tasks(handler="proj.sleep_again")] == [TaskState.QUEUED]


def test_celery_purge_cancels_the_waiting_tasks(tmp_path):
    project = plain(tmp_path)
    project.script("from proj import *; sleep.delay('first'); sleep.delay('second')")
    assert "Purged 2 messages" in project.run("-m", "celery", "-A", "proj", "purge", "--force").stdout


def test_celerys_test_worker_runs_tasks(tmp_path):
    project = plain(tmp_path)
    project.script("""
        from proj import *
        from celery.contrib.testing.worker import start_worker

        @app.task
        def add(x, y):
            return x + y

        with start_worker(app, perform_ping_check=False):
            note(add.delay(1, 2).get(timeout=60, interval=0.05))
    """)
    assert "3" in project.lines()
