"""Release 1.5 runs alongside the controls that it does not know, and a rollback to it strands no task."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack

import psycopg
import pytest

from taskmq import App, ConfigError, TaskState
from taskmq._endings.reactions import react_to_all_pending
from taskmq.outcome import Dead
from taskmq.transport.base import Reserve, Settle, Settlement
from tests.releases.upgrade import ROOT, STORES, Deployment, extract
from tests.sizes import extended

pytestmark = extended

OPENING = """
import sys
from taskmq import App
from taskmq.transport.base import Reserve

app = App(sys.argv[1])


def claim(queue):
    for _ in range(3):
        for task in app.store.reserve(Reserve(queues=[queue], limit=9, worker="old")).deliveries:
            print(task.handler, task.partition)
"""


@pytest.fixture(params=STORES)
def url(request, tmp_path):
    return STORES[request.param](tmp_path)


@pytest.fixture
def run_old(url, tmp_path):
    """Return a function that runs statements with the release, which has created the store."""
    (folder := tmp_path / "release").mkdir()
    try:
        extract("1.5", folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))

    def run(statements):
        command, environment = [sys.executable, "-c", OPENING + statements, url], {"PYTHONPATH": str(folder)}
        return subprocess.check_output(command, env=os.environ | environment, cwd=folder, text=True).splitlines()

    if url.startswith("postgresql"):
        Deployment("old", folder, url, tmp_path).run("taskmq", "migrate", "up", "--database", url)
    run('app.ref("job", partition="acme").enqueue()')
    if url.startswith("postgresql"):
        Deployment("new", ROOT, url, tmp_path).run("taskmq", "migrate", "up", "--database", url)
    return run


def claim(app, queue):
    request = Reserve(queues=[queue], limit=9, worker="new")
    return [f"{task.handler} {task.partition}" for _ in range(3) for task in app.store.reserve(request).deliveries]


def test_queues_that_the_release_creates_inherit_a_pause(run_old, url):
    enqueue = 'app.ref("job", queue="{}", partition="acme").enqueue()\n'.format
    with App(url) as app:
        app.customer("acme").pause()
        app.customer("acme", queue="again").resume()
        assert run_old('claim("default")\napp.queue("again").delete()\n' + enqueue("again") + enqueue("new")) == []
        assert claim(app, "again") + claim(app, "new") == []
        assert run_old('claim("new")\napp.customer("acme").resume()\nclaim("again")') == ["job acme"]
        assert claim(app, "new") == ["job acme"]
        run_old(enqueue("newer"))  # the release has left the record as it was
        assert claim(app, "newer") == []
        problem = "customer acme is paused in queue newer, but not in queue default"
        assert problem in [finding.text for finding in app.doctor()]


def test_rollback_ends_the_pause_of_a_handler_and_an_upgrade_restores_it(run_old, url):
    with App(url) as app:
        app.ref("job", partition="acme", ordered_by="cart").enqueue()
        app.handler("job").pause()
        assert claim(app, "default") == []
        assert sorted(run_old('claim("default")')) == ["job !cart", "job acme"]
        run_old('app.ref("job", partition="bolt").enqueue()')
        assert claim(app, "default") == []


def test_live_worker_of_the_release_prevents_the_pause_of_a_handler(run_old, url):
    run_old(
        """
import os, time
with app.worker(name="old-worker", queues=["other"]):
    while not app.workers():
        time.sleep(0.05)
    os._exit(0)
"""
    )
    with App(url) as app, pytest.raises(ConfigError, match="worker old-worker"):
        app.handler("job").pause()


OLD_WORKER = """
from taskmq import RetryLater

@app.task(name="remind")
def remind(text):
    print(text)
    if text == "retrying":
        raise RetryLater(3600)

app.run_worker(burst=True, queues=["reminders"], concurrency=1)
"""


def test_worker_of_the_release_runs_only_the_last_call_of_a_key(run_old, url):
    with App(url) as app, ExitStack() as stack:
        remind = app.ref("remind", queue="reminders", replace=True)
        retrying = remind.using(key="retrying").enqueue("retrying")
        assert run_old(OLD_WORKER) == ["retrying"]
        old_tasks = [retrying, *(remind.using(key=key).enqueue("old") for key in ("moved", "cancelled"))]
        connection = stack.enter_context(psycopg.connect(url)) if url.startswith("postgresql") else None
        for key in ("retrying", "moved"):
            remind.using(key=key, connection=connection).enqueue(f"new {key}")
        remind.cancel_key("cancelled", connection=connection)
        stack.close()
        assert run_old(OLD_WORKER) == ["new retrying", "new moved"]
        assert [handle.state() for handle in old_tasks[1:]] == [TaskState.CANCELLED] * 2
        react_to_all_pending(app.store)
        assert retrying.state() is TaskState.CANCELLED


FAILING_WORKER = """
from taskmq import Dead

@app.task(name="send")
def send(text):
    print(text)
    raise Dead("the address is wrong")

app.run_worker(burst=True, queues=["mail"], concurrency=1)
"""


def test_worker_of_the_release_applies_retention_to_a_failure(run_old, url):
    def retention_of(handle):
        task = handle.info()
        return task.state.name, (task.delete_at - task.finished_at) / 3600e6

    with App(url) as app:
        send = app.ref("send", queue="mail", retention="1h", failed_retention="5h", tags=["mail"])
        handles = [send.enqueue("plain"), send.using(partition="acme", ordered_by="order").enqueue("ordered")]
        assert sorted(run_old(FAILING_WORKER)) == ["ordered", "plain"]
        assert list(map(retention_of, handles)) == [("FAILED", 1)] * 2

        handle = send.enqueue("retried")
        run_old("""
from taskmq.outcome import Retry
from taskmq.transport.base import Settle, Settlement
(task,) = app.store.reserve(Reserve(queues=["mail"], limit=1, worker="old")).deliveries
app.store.settle(Settle(items=[Settlement(task, Retry(0))]))
""")
        (task,) = app.store.reserve(Reserve(queues=["mail"], limit=1, worker="new")).deliveries
        app.store.settle(Settle(items=[Settlement(task, Dead("failed", "E"))]))
        assert retention_of(handle) == ("FAILED", 5)
        assert run_old(f"app.handle({handle.id!r}).retry()\n{FAILING_WORKER}") == ["retried"]
