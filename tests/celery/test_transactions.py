"""Celery tasks that are revoked or awaited inside the Django transaction that sent them."""

import pytest

from tests.celery.project import Project
from tests.sizes import every_nth_case
from tests.support.sql_servers import postgres_server

SETTINGS = """
SECRET_KEY = "test"
DATABASES = {{"default": {database!r}}}
CELERY_BROKER_URL = "taskmq://"
"""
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
    revoked = write.apply_async(["revoked"])
    revoked.revoke()
    app.control.revoke(None)
    write.delay("committed")
with transaction.atomic():
    try:
        print(write.delay("awaited").get(timeout=60, interval=0.05))
    except ConfigError as error:
        print(error)
with transaction.atomic():
    write.delay("rolled back")
    transaction.set_rollback(True)
delegate.delay().get(timeout=30, interval=0.05)
write.delay("last").get(timeout=60, interval=0.05)
print(revoked.state)
"""


def database_settings(vendor, folder):
    if vendor == "sqlite":
        options = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "django.db"), "OPTIONS": options}
    from psycopg.conninfo import conninfo_to_dict

    server = postgres_server()
    server.execute(f'CREATE DATABASE "{folder.name}"')
    parameters = conninfo_to_dict(server.dsn())
    address = {name.upper(): parameters.get(name, "") for name in ("host", "port", "user", "password")}
    return {"ENGINE": "django.db.backends.postgresql", "NAME": folder.name, **address}


@pytest.mark.parametrize(("vendor", "reply"), [("postgresql", "awaited"), ("sqlite", "cannot wait for a task before")])
@every_nth_case(2)
def test_revoked_task_never_runs_and_awaited_task_runs_once(tmp_path, vendor, reply):
    modules = {"proj": PROJECT, "settings": SETTINGS.format(database=database_settings(vendor, tmp_path))}
    project = Project(tmp_path, modules, DJANGO_SETTINGS_MODULE="settings")
    assert project.run("-m", "taskmq", "migrate", "up", "--app", "proj:app").returncode == 0
    with project.process("-m", "taskmq", "worker", "proj:app", "--concurrency", "1"):
        awaited_reply, revoked_state = project.script(CALLER).splitlines()
    assert awaited_reply.startswith(reply)
    assert revoked_state == "REVOKED"
    assert sorted(project.lines()) == ["awaited", "committed", "last", "replacement"]
