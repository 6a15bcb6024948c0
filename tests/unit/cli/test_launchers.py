"""One request to stop is graceful under every usual launcher."""

import os
import signal
import sys
import time
from itertools import count

import pytest

from taskmq import App, TaskState
from taskmq._worker.lifecycle.os_signals import SignalWaiter
from tests.support.launchers import launch
from tests.support.waiting import until
from tests.unit.celery.project import Project

HANDLER = """
import os, pathlib, time

@app.task(name="invoice")
def invoice():
    pathlib.Path("started").touch()
    while not os.path.exists("may_finish"):
        time.sleep(0.02)
"""
NATIVE = "import taskmq\napp = taskmq.App()\n" + HANDLER
CELERY = "import celery, taskmq.celery\napp = celery.Celery('shop', broker='taskmq://')\n" + HANDLER
STOPS = [
    *((name, target) for name in ("uv", "tini", "entrypoint", "sh with exec") for target in ("launcher", "group")),
    ("sh", "group"),  # without exec, a shell forwards nothing
]


@pytest.mark.parametrize(
    ("launcher", "target", "kind"),
    [*((*stop, "threads") for stop in STOPS), ("uv", "group", "processes"), ("tini", "group", "celery")],
)
def test_one_stop_lets_the_running_task_finish(tmp_path, launcher, target, kind):
    url = f"sqlite:///{tmp_path}/tasks.db"
    project = Project(tmp_path, {"shop": CELERY if kind == "celery" else NATIVE}, TASKMQ_URL=url)
    arguments = ["-m", "taskmq", "worker", "shop:app", "--concurrency=1", "--grace=5m"]
    arguments += [] if kind == "celery" else [f"--pool={kind}"]
    with App(url) as app, launch(launcher, arguments, tmp_path, project.environment) as process:
        if kind == "celery":
            project.script("import shop; shop.invoice.delay()")
        else:
            app.ref("invoice").enqueue()
        until((tmp_path / "started").exists, timeout=60)
        (os.killpg if target == "group" else os.kill)(process.pid, signal.SIGTERM)
        until(lambda: "stopping" in (tmp_path / "output").read_text())
        time.sleep(0.6)  # a worker that has ended its grace period abandons the task within this time
        (tmp_path / "may_finish").touch()
        until(lambda: "has stopped" in (tmp_path / "output").read_text(), timeout=60)
        assert process.wait(60) == (-signal.SIGTERM if launcher == "sh" else 0)
        assert [task.state for task in app.tasks()] == [TaskState.SUCCEEDED]


def test_copy_of_a_signal_does_not_interrupt_the_exit(tmp_path):
    code = NATIVE + "import atexit, signal\natexit.register(signal.raise_signal, signal.SIGTERM)\n"
    code += "from taskmq._worker.lifecycle import os_signals\nos_signals.COPY_WINDOW = 600\n"
    code += "app.on('worker_start')(lambda worker: os.kill(os.getpid(), signal.SIGTERM))\n"
    project = Project(tmp_path, {"shop": code}, TASKMQ_URL="memory://")
    assert project.run("-m", "taskmq", "worker", "shop:app").returncode == 0


@pytest.mark.parametrize("line_number", range(8))
def test_copy_that_interrupts_the_handler_of_the_first_signal_is_ignored(line_number):
    calls, line_numbers = [], count()
    waiter = SignalWaiter(lambda: calls.append("first"), lambda: calls.append("repeated"))

    def deliver_copy(frame, event, argument):
        if event == "line" and next(line_numbers) == line_number:
            waiter._handle(signal.SIGTERM, None)
        return deliver_copy

    previous_trace = sys.gettrace()
    sys.settrace(deliver_copy)
    try:
        waiter._handle(signal.SIGTERM, None)
    finally:
        sys.settrace(previous_trace)
    assert set(calls) == {"first"}
