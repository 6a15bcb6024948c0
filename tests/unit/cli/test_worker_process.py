"""``taskmq worker`` as a process: in a container, from cron, and with handlers that leave things behind."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from taskmq import App, TaskState
from taskmq._app.doctor import find_blocked_queues
from taskmq._stores.base import Claim
from taskmq._stores.registry import open_schema
from taskmq._stores.sql.constants import ADDED_COLUMNS
from tests.support.mariadb_server import mariadb_server
from tests.support.processes import is_running
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

SHOP = """
import logging.config, os, subprocess, threading, time
from taskmq import App, Retry
app = App("sqlite:///tasks.db?synchronous=off")

@app.task(name="chain")
def chain(count):
    if count:
        chain.enqueue(count - 1)

@app.task(name="shell")
def shell(script):
    return subprocess.run(["sh", "-c", script]).returncode

@app.task(name="leave_thread")
def leave_thread():
    threading.Thread(target=time.sleep, args=(600,), daemon=False).start()
    return os.getpid()

@app.task(name="configure_logging", retry=Retry(max_attempts=1))
def configure_logging():
    handlers = {"console": {"class": "logging.StreamHandler"}}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "root": {"handlers": ["console"], "level": "INFO"}})
    raise ValueError("declined")
"""
WORKER = (sys.executable, "-m", "taskmq", "worker", "shop:app")


@pytest.fixture
def app(project):
    (project / "shop.py").write_text(SHOP)
    with App("sqlite:///tasks.db?synchronous=off") as app:
        yield app


@contextmanager
def running(*command):
    with subprocess.Popen(command) as process:
        try:
            yield process
        finally:
            process.kill()


def process_states(parent):
    """Return the states of a process's children by their ids."""
    states = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, parent_id = path.read_text().rpartition(")")[2].split()[:2]
        except OSError, ValueError:
            continue
        if int(parent_id) == parent:
            states[int(path.parent.name)] = state
    return states


def test_burst_runs_what_is_due_and_exits(app):
    abandoned = app.ref("chain").enqueue(0)
    app.store.claim(Claim(queues=["default"], limit=1, worker="crashed", lease=1))
    app.ref("chain").enqueue(3)
    delayed = app.ref("chain").using(run_after=600).enqueue(0)
    assert subprocess.run([*WORKER, "--burst"], timeout=60, check=False).returncode == 0
    assert (abandoned.state(), delayed.state()) == (TaskState.SUCCEEDED, TaskState.SCHEDULED)
    assert len(list(app.tasks(state="succeeded"))) == 5


def test_handler_that_configures_logging_does_not_silence_the_worker(app):
    app.ref("configure_logging").enqueue()
    result = subprocess.run([*WORKER, "--burst"], timeout=60, check=True, capture_output=True, text=True)
    assert "ValueError: declined" in result.stderr
    assert "has stopped" in result.stderr


def test_shutdown_kills_the_subprocesses_of_unfinished_handlers(app, project):
    handle = app.ref("shell").enqueue("sleep 600 & echo $! > pid.tmp; mv pid.tmp pid; wait")
    with running(*WORKER, "--grace", "0") as worker:
        until((project / "pid").exists, timeout=60)
        worker.terminate()
        assert worker.wait(60) == 0
    until(lambda: not is_running(int((project / "pid").read_text())))
    assert (handle.state().terminal, handle.info().attempt) == (False, 0)


def test_replaced_child_that_does_not_exit_is_killed(app):
    with running(*WORKER, "--pool", "processes", "--concurrency", "1", "--max-tasks-per-child", "1"):
        pid = app.ref("leave_thread").enqueue().result(timeout=60)
        until(lambda: not is_running(pid), timeout=60)


def test_process_one_reaps_orphans_and_keeps_exit_codes(app):
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if os.geteuid():
        unshare.append("--map-root-user")
    with running(*unshare, *WORKER) as container:
        assert app.ref("shell").enqueue("sleep 0.05 & sleep 600 & exit 3").result(timeout=60) == 3
        (process_one,) = process_states(container.pid)
        until(lambda: len(states := process_states(process_one)) == 2 and "Z" not in states.values())
        os.kill(process_one, signal.SIGTERM)
        assert container.wait(60) == 0


def test_script_as_process_one_does_not_fork_and_still_reaps_orphans(app):
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", *["--map-root-user"] * bool(os.geteuid())]
    module = WORKER[-1].partition(":")[0]
    script = f"import {module}, taskmq._utils.containers as c; c.OrphanReaper.INTERVAL = 0.1; {module}.app.run_worker()"
    with running(*unshare, sys.executable, "-c", script) as container:
        assert app.ref("shell").enqueue("sleep 0.05 & sleep 600 & exit $((PPID + 2))").result(timeout=60) == 3
        (process_one,) = process_states(container.pid)
        until(lambda: list(process_states(process_one).values()) == ["S"])
        os.kill(process_one, signal.SIGTERM)
        assert container.wait(60) == 0


def test_periodic_checks_do_not_read_the_project_again(project, monkeypatch):
    with App("memory://") as app:
        monkeypatch.setenv("TASKMQ_LEASE", "not a duration")
        shutil.rmtree(project)
        assert find_blocked_queues(app.store) == []


@pytest.mark.parametrize("open_server", [postgres_server, mariadb_server], ids=["postgresql", "mariadb"])
def test_worker_waits_for_the_columns_that_a_migration_adds(open_server, tmp_path):
    server, location = open_server(), "before_migration"
    server.execute(f"CREATE SCHEMA {location}")
    schema = open_schema(url := server.url(location))
    schema.up()
    for table, column in (name.split(".") for name in ADDED_COLUMNS if name.endswith("budget")):
        server.execute(f"ALTER TABLE {table} DROP COLUMN {column}", location)
    (tmp_path / "shop.py").write_text("from taskmq import App\napp = App()\napp.task(name='add')(lambda: 3)")
    command = [sys.executable, "-m", "taskmq", "worker", "shop:app"]
    environment = os.environ | {"TASKMQ_URL": url}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True) as worker:
        try:
            assert any("run taskmq migrate up" in line for line in worker.stderr)
            schema.up()
            with App(url) as app:
                assert app.ref("add").enqueue().result(timeout=60) == 3
        finally:
            worker.kill()
