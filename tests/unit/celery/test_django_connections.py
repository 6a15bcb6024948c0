"""Django's connections in the worker's own threads and in forked children."""

import sys

import pytest

from tests.unit.celery.django_settings import SETTINGS, database_settings
from tests.unit.celery.project import Project

CELERY_PROJECT = """
import os, signal
import taskmq.celery
from celery import Celery, signals
from django.db import connection

app = Celery("proj", backend="file://" + os.getcwd())
app.config_from_object("django.conf:settings", namespace="CELERY")

@app.task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)

@signals.task_failure.connect
@signals.task_revoked.connect
def record(**_):
    with open("log", "a") as log:
        try:
            connection.cursor().execute("SELECT 1")
            print("connected", file=log)
        except Exception as error:
            print(type(error).__name__, file=log)
"""
CALLER = """
import pathlib, time
import django
django.setup()
from django.db import connection
from proj import crash

log = pathlib.Path("log")
log.touch()
for count, is_revoked in enumerate([False, False, False, True, True], 1):
    crash.apply_async(countdown=600).revoke() if is_revoked else crash.delay()
    while len(log.read_text().splitlines()) < count:
        time.sleep(0.05)
    connection.cursor().execute(
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid <> pg_backend_pid()"
    )
"""
NATIVE_PROJECT = """
import django
django.setup()
from django.db import connection
from taskmq import App

def backend_pid():
    return connection.cursor().execute("SELECT pg_backend_pid()").fetchone()[0]

app = App()
PID_ON_IMPORT = backend_pid()

@app.task
def shares_connection():
    return backend_pid() == PID_ON_IMPORT
"""


def create_project(folder, code):
    modules = {"proj": code, "settings": SETTINGS.format(database=database_settings("postgresql", folder))}
    project = Project(folder, modules, DJANGO_SETTINGS_MODULE="settings", TASKMQ_URL=f"sqlite:///{folder}/tasks.db")
    assert project.run("-m", "taskmq", "migrate", "up", "--app", "proj:app").returncode == 0
    return project


def test_crashes_and_revocations_are_reported_after_the_database_has_restarted(tmp_path):
    project = create_project(tmp_path, CELERY_PROJECT)
    with project.process("-m", "taskmq", "worker", "proj:app", "--concurrency", "1"):
        project.script(CALLER)
    assert project.lines() == ["connected"] * 5


@pytest.mark.skipif(sys.platform != "linux", reason="preload needs Linux")
def test_forked_child_of_a_plain_app_opens_its_own_connection(tmp_path):
    project = create_project(tmp_path, NATIVE_PROJECT)
    with project.process("-m", "taskmq", "worker", "proj:app", "--pool=processes", "--preload", "--concurrency=1"):
        assert project.script("import proj; print(proj.shares_connection.enqueue().result(60))") == "False"
