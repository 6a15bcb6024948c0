"""A worker's use of its process: subprocesses, output pipes, file descriptors and threads."""

import errno
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

import pytest

from taskmq import App, TaskMQError
from taskmq._worker.core import problems
from taskmq._worker.core.stats import Stats
from taskmq._worker.lifecycle import logs
from taskmq._worker.services import health
from tests.support.processes import is_running
from tests.support.waiting import until

PROJECT = """
import subprocess
import threading
from taskmq import App

app = App("sqlite:///tasks.db")
hook_finished = threading.Event()

@app.task(name="convert")
def convert():
    while True:
        process = subprocess.Popen(["sleep", "60"])
        with open("subprocesses", "a") as subprocesses:
            print(process.pid, file=subprocesses)
        process.wait()

@app.on("after_run")
def report(context, outcome):
    try:
        subprocess.run(["touch", "reported"])
    finally:
        hook_finished.set()

@app.on("worker_stop")
def run_subprocess(worker):
    hook_finished.wait(60)
    subprocess.run(["sh", "-c", "touch stopped"])
"""


def test_interrupted_handler_starts_no_further_subprocess_but_hooks_do(tmp_path):
    (tmp_path / "project.py").write_text(PROJECT)
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        app.ref("convert").enqueue()
    pid_file = tmp_path / "subprocesses"
    command = [sys.executable, "-m", "taskmq", "worker", "project:app", "--grace", "0"]
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            until(lambda: pid_file.exists() and pid_file.read_text(), timeout=60)
        finally:
            worker.terminate()
    (pid,) = pid_file.read_text().split()
    until(lambda: not is_running(pid))
    assert (tmp_path / "reported").exists()
    assert (tmp_path / "stopped").exists()


@pytest.mark.parametrize("name", ["stdout", "stderr"])
def test_worker_whose_output_is_full_is_not_ready(site, monkeypatch, name):
    monkeypatch.setattr(problems, "REPORT_AFTER", 0.0)
    monkeypatch.setattr(problems, "RESTART_AFTER", 0.0)
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    with suppress(BlockingIOError):
        while True:
            os.write(write_fd, bytes(4096))
    with (
        open(read_fd, "rb", 0) as reader,
        open(write_fd, "w") as writer,
        site().app.worker(queues="default") as worker,
        monkeypatch.context() as patch,
    ):
        patch.setattr(sys, name, writer)
        with pytest.raises(TaskMQError, match=f"cannot write to {name}"):
            worker._check_ready()
        worker._check_alive()
        reader.read(1 << 20)
        worker._check_ready()


def test_full_output_is_not_reported_while_tasks_finish(monkeypatch):
    clock, stats = itertools.count(1), Stats()
    monkeypatch.setattr(logs, "monotonic", lambda: next(clock))
    monkeypatch.setattr(logs, "_is_full", lambda stream: True)
    monitor = logs.OutputMonitor(stats)
    assert [monitor.problem().since, monitor.problem().since] == [1, 1]
    stats.succeeded += 1
    assert [monitor.problem().since, monitor.problem().since] == [2, 2]


@pytest.mark.parametrize(
    ("owner", "method", "error"),
    [
        (socket.socket, "accept", OSError(errno.EMFILE, "Too many open files")),
        (threading.Thread, "start", RuntimeError("can't start new thread")),
    ],
)
def test_probes_work_after_the_process_was_out_of_resources(monkeypatch, owner, method, error):
    original, errors = getattr(owner, method), [error]

    def fail_once(self):
        if errors and threading.current_thread().name == "taskmq-health":
            raise errors.pop()
        return original(self)

    monkeypatch.setattr(owner, method, fail_once)
    with health.Health(lambda: None):
        until(lambda: health.ask(os.getpid(), health.ALIVE) == health.ALIVE)
    assert not errors


def test_next_worker_of_a_process_responds_to_probes(monkeypatch):
    original_accept = socket.socket.accept

    def accept_with_late_return(self):
        with self.dup():  # like a call that the kernel has not resumed yet, this keeps the socket's name in use
            try:
                return original_accept(self)
            except OSError:
                time.sleep(0.1)
                raise

    monkeypatch.setattr(socket.socket, "accept", accept_with_late_return)
    for _ in range(5):
        with health.Health(lambda: None):
            assert health.ask(os.getpid(), health.ALIVE) == health.ALIVE


def test_second_worker_of_a_process_leaves_the_probes_to_the_first():
    with health.Health(lambda: None):
        with health.Health(lambda: 1 / 0):
            assert health.ask(os.getpid(), health.READY) == health.READY
        assert health.ask(os.getpid(), health.READY) == health.READY
