"""Celery tasks that are sent, revoked or awaited inside a Django transaction."""

import pytest

from tests.unit.celery.django_settings import SETTINGS, database_settings
from tests.unit.celery.project import Project

PROJECT = """
import os
import taskmq.celery
from celery import Celery

app = Celery("proj", backend="file://" + os.getcwd())
app.config_from_object("django.conf:settings", namespace="CELERY")

@app.task
def write(text):
    with open("log", "a") as log:
        print(text, file=log)
    return text

@app.task(bind=True)
def delegate(self):
    from django.db import transaction

    with transaction.atomic():
        return self.replace(write.s("replacement"))
"""
CALLER = """
import django
django.setup()
from django.db import transaction
from proj import app, delegate, write
from taskmq import ConfigError

with transaction.atomic():
    revoked = write.apply_async(["revoked"], countdown=2)
    revoked.revoke()
    app.control.revoke(None)
    write.delay("committed")
with transaction.atomic():
    try:
        print(write.delay("awaited").get(timeout=60, interval=0.05))
    except ConfigError as error:
        print(error)
with transaction.atomic():
    write.delay("despite the rollback")
    write.delay_on_commit("rolled back")
    transaction.set_rollback(True)
delegate.delay().get(timeout=30, interval=0.05)
write.delay("last").get(timeout=60, interval=0.05)
print(revoked.state)
"""


@pytest.mark.parametrize(("vendor", "reply"), [("postgresql", "awaited"), ("sqlite", "cannot wait for a task before")])
def test_revoked_task_never_runs_and_awaited_task_runs_once(tmp_path, vendor, reply):
    modules = {"proj": PROJECT, "settings": SETTINGS.format(database=database_settings(vendor, tmp_path))}
    project = Project(tmp_path, modules, DJANGO_SETTINGS_MODULE="settings")
    assert project.run("-m", "taskmq", "migrate", "up", "--app", "proj:app").returncode == 0
    with project.process("-m", "taskmq", "worker", "proj:app", "--concurrency", "1"):
        awaited_reply, revoked_state = project.script(CALLER).splitlines()
    assert awaited_reply.startswith(reply)
    assert revoked_state == "REVOKED"
    sent_immediately = [] if vendor == "sqlite" else ["despite the rollback"]
    assert sorted(project.lines()) == ["awaited", "committed", *sent_immediately, "last", "replacement"]
