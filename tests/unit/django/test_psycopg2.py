"""Django on psycopg2. Django prefers psycopg 3, which the store needs, so the script hides that driver from Django."""

import subprocess
import sys
import uuid

from tests.support.sql_servers import postgres_server

SCRIPT = """
import sys
from contextlib import suppress

import django
from django.conf import settings

options = {"options": f"-csearch_path={sys.argv[2]}"}
database = {"HOST": sys.argv[1], "USER": "postgres", "NAME": "postgres", "OPTIONS": options}
settings.configure(
    INSTALLED_APPS=["taskmq.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
    TASKS={"default": {"BACKEND": "taskmq.django.TaskmqBackend"}},
)
sys.modules["psycopg"] = None
import django.db.backends.postgresql.base
del sys.modules["psycopg"]
django.setup()

from django.db import connection, transaction
from django.tasks import task_backends

app = task_backends["default"].app
send = app.ref("send")
with suppress(ZeroDivisionError), transaction.atomic():
    send.enqueue("rolled back")
    1 / 0
with transaction.atomic():
    handle = send.using(key="k").enqueue("committed")
    assert handle.info().args == ["committed"]
    assert list(app.store.stats(["default"]))[0].ready == 0
print(connection.Database.__name__, [task.args for task in app.tasks()])
app.close()
"""


def test_enqueue_joins_the_transaction_of_psycopg2() -> None:
    server = postgres_server()
    command = [sys.executable, "-c", SCRIPT, server.folder, server.place(uuid.uuid4().hex)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "psycopg2 [['committed']]\n", done.stderr
