"""Starting and stopping are states that probes and signals see, in a real process."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from taskmq import App, TaskState
from taskmq._worker.services import health
from tests.support.waiting import until

PROJECT = """
import ctypes, os, time
from taskmq import App

app = App()

def wait_while(name):
    open(f"reached-{name}", "w").close()
    while os.path.exists(name):
        time.sleep(0.02)

@app.resource
def model():
    if os.path.exists("block-in-native-code"):
        open("reached-block-in-native-code", "w").close()
        lock = ctypes.create_string_buffer(64)
        for _ in range(2):  # the second call never returns, not even for a signal
            ctypes.CDLL(None).pthread_mutex_lock(lock)
    wait_while("block-open")
    yield
    wait_while("block-close")

@app.on("worker_start")
def start(worker):
    wait_while("block-hook")

@app.task(name="write")
def write():
    try:
        wait_while("block-task")
    finally:
        open("task-ended", "w").close()

@app.task(name="close_store")
def close_store():
    wait_while("block-task")
    app.store.close()
"""


@pytest.fixture
def app(tmp_path):
    (tmp_path / "project.py").write_text(PROJECT)
    with App(f"sqlite:///{tmp_path}/tasks.db") as client:
        yield client


@contextmanager
def run_worker(folder, blocked_at, *options):
    (folder / blocked_at).touch()
    command = [sys.executable, "-m", "taskmq", "worker", "project:app", "--concurrency", "1", *options]
    environment = {**os.environ, "TASKMQ_URL": "sqlite:///tasks.db"}
    with subprocess.Popen(command, cwd=folder, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            until((folder / f"reached-{blocked_at}").exists, timeout=60)
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_worker_is_ready_only_between_its_start_and_its_stop(app, tmp_path, pool):
    (tmp_path / "block-task").touch()
    app.ref("write").enqueue()
    with run_worker(tmp_path, "block-open", "--pool", pool, "--grace", "60") as worker:
        assert "starting" in health.ask(worker.pid, "ready")
        (tmp_path / "block-open").unlink()
        until((tmp_path / "reached-block-task").exists, timeout=60)
        until(lambda: health.ask(worker.pid, "ready") == "ready")
        worker.terminate()
        until(lambda: "stopping" in health.ask(worker.pid, "ready"))
        assert health.ask(worker.pid, "alive") == "alive"


@pytest.mark.parametrize(
    ("blocked_at", "activity"),
    [("block-in-native-code", "opening its resources"), ("block-hook", "calling its start hooks")],
)
def test_start_that_hangs_ends_with_the_grace_period(app, tmp_path, blocked_at, activity):
    with run_worker(tmp_path, blocked_at, "--grace", "0.1") as worker:
        worker.terminate()
        assert f"is still {activity}" in worker.communicate(timeout=60)[1]
    assert worker.returncode == 0


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
def test_handler_that_is_handed_back_stops_while_the_worker_still_closes_its_resources(app, tmp_path, pool):
    (tmp_path / "block-close").touch()
    handle = app.ref("write").enqueue()
    with run_worker(tmp_path, "block-task", "--pool", pool, "--grace", "0") as worker:
        worker.terminate()
        until(lambda: (tmp_path / "task-ended").exists() and handle.state() is TaskState.QUEUED, timeout=60)
        assert handle.info().attempt == 0


def test_worker_that_drops_an_outcome_exits_with_1(app, tmp_path):
    app.ref("close_store").enqueue()
    with run_worker(tmp_path, "block-task") as worker:
        worker.terminate()
        until(lambda: "stopping" in health.ask(worker.pid, "ready"))
        (tmp_path / "block-task").unlink()
        assert "1 outcomes could not be settled" in worker.communicate(timeout=60)[1]
    assert worker.returncode == 1
