"""``taskmq worker --preload`` forks its children from a process that has imported the app."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from taskmq import App, Retry, TaskFailed
from taskmq._worker.services import health
from tests.support.processes import is_running
from tests.support.waiting import until

PROJECT = """
import atexit, ctypes, os, random, shutil, signal, subprocess, sys, tempfile, threading, time
from multiprocessing.util import register_after_fork
from taskmq import App, Retry
from taskmq._worker.core import problems
from taskmq._worker.execution import executor
from taskmq._worker.pools.processes import supervisor, termination

problems.REPORT_AFTER = 0.0
executor.DEAD_CHILD_HOOK_TIMEOUT = 0.1 if os.path.exists("short-hook-timeout") else 600.0
termination.UNRESPONSIVE_TIMEOUT = 0.5 if os.path.exists("short-unresponsive-timeout") else 600.0
if os.path.exists("short-start-timeout"):
    supervisor.START_TIMEOUT, supervisor.START_TIME_FACTOR = 1.0, 1
if os.path.exists("short-suspension-timeout"):
    termination.SUSPENSION_CHECK_INTERVAL, termination.MAX_SUSPENDED_CHECKS = 0.0, 2
app = App()
HERE = os.getcwd()
register_after_fork(app, lambda _: open(f"{HERE}/after-fork-{os.getpid()}", "w").close())
managed_folder, plain_folder = tempfile.TemporaryDirectory(dir=HERE), tempfile.mkdtemp(dir=HERE)
atexit.register(shutil.rmtree, plain_folder)
atexit.register(lambda: open(f"{HERE}/exit-{os.getpid()}", "w").close())
if os.path.exists("certificate"):
    tunnel = subprocess.Popen(["sleep", "120"])
    open(f"tunnel-{tunnel.pid}", "w").close()
    atexit.register(lambda: os.remove("certificate"))

    @atexit.register
    def flush():
        open(f"own-{os.getpid()}.db", "w").close()
        with tempfile.TemporaryDirectory(dir=".", prefix="own-") as folder:
            open(f"{folder}/events", "w").close()
        os.remove(f"own-{os.getpid()}.db")

    atexit.register(lambda: os.kill(tunnel.pid, signal.SIGKILL))
with open("imports", "a") as imports:
    print(os.getpid(), file=imports)
index = None

is_last_fork = False

def check_for_last_fork():
    global is_last_fork
    if is_last_fork := os.path.exists("die-after-next-fork"):
        os.unlink("die-after-next-fork")

def die_after_fork():
    if is_last_fork:
        os.kill(os.getpid(), signal.SIGKILL)

def record_orphan():
    if is_last_fork:
        open(f"orphan-{os.getpid()}", "w").close()

os.register_at_fork(before=check_for_last_fork, after_in_parent=die_after_fork, after_in_child=record_orphan)

@app.on("worker_start")
def remember_index(worker):
    global index
    index = getattr(worker, "index", None)
    if os.path.exists("hang-next-start"):
        os.unlink("hang-next-start")
        time.sleep(600)

@app.task(name="describe")
def describe():
    return {"pid": os.getpid(), "parent": os.getppid(), "index": index, "random": random.random()}

@app.task(name="hang", timeout=0.5, retry=Retry(max_attempts=1))
def hang():
    time.sleep(100)

@app.task(name="crash", retry=Retry(max_attempts=1))
def crash():
    os._exit(7)

@app.task(name="count_temporary_folders")
def count_temporary_folders():
    return os.path.exists(managed_folder.name) + os.path.exists(plain_folder)

@app.task(name="create_own_folders")
def create_own_folders():
    global own_folder
    own_folder = tempfile.TemporaryDirectory(dir=HERE, prefix="own-")
    atexit.register(os.rmdir, tempfile.mkdtemp(dir=HERE, prefix="own-"))
    return os.getpid()

@app.task(name="use_alarm", soft_timeout=0.3, retry=Retry(max_attempts=1))
def use_alarm():
    signal.alarm(30)
    signal.alarm(0)
    time.sleep(100)

@app.task(name="freeze", retry=Retry(max_attempts=1))
def freeze():
    os.kill(os.getpid(), signal.SIGSTOP)

@app.task(name="spawn")
def spawn():
    return describe.enqueue().id

@app.task(name="spawn_elsewhere")
def spawn_elsewhere():
    os.mkdir("elsewhere")
    os.chdir("elsewhere")
    return describe.enqueue().id

@app.on("failed")
def wait_while_file_exists(context, error):
    while os.path.exists("block-hook"):
        time.sleep(0.02)

@app.on("failed")
async def await_while_file_exists(context, error):
    while os.path.exists("block-async-hook"):
        import asyncio
        await asyncio.sleep(0.02)

@app.on("dead")
def record_death(context, outcome):
    open(f"dead-{context.task_id}", "w").close()

@app.task(name="start_program")
def start_program():
    return subprocess.Popen(["sleep", "120"]).pid

@app.task(name="close_stderr")
def close_stderr():
    sys.stderr.close()
    raise ValueError("logged to a closed stream")

@app.task(name="hold_gil")
def hold_gil():
    # The shell writes the file, so the GIL is already held when the file appears.
    ctypes.PyDLL(None).system(b"echo $PPID $$ > pids.tmp; mv pids.tmp pids; exec sleep 120")
"""


@pytest.fixture
def app(tmp_path):
    (tmp_path / "project.py").write_text(PROJECT)
    with App(f"sqlite:///{tmp_path}/tasks.db") as client:
        yield client


@contextmanager
def run_worker(folder, *options):
    command = [sys.executable, "-m", "taskmq", "worker", "project:app", "--pool", "processes", "--preload", *options]
    environment = {**os.environ, "TASKMQ_URL": "sqlite:///tasks.db"}
    with subprocess.Popen(command, cwd=folder, env=environment) as process:
        try:
            yield process
        finally:
            process.terminate()


def call(app, name):
    return app.ref(name).enqueue().result(timeout=60)


def test_replaced_children_keep_their_indexes_and_do_not_import_the_app(app, tmp_path):
    children = []

    def run_tasks_and_count_indexes():
        handles = [app.ref("describe").enqueue() for _ in range(12)]
        children.extend(handle.result(timeout=60) for handle in handles)
        return len({child["index"] for child in children})

    with run_worker(tmp_path, "--concurrency", "2", "--max-tasks-per-child", "1") as worker:
        until(lambda: run_tasks_and_count_indexes() > 1, timeout=60)  # one child may start late
        assert app.handle(call(app, "spawn")).result(timeout=60)["index"] in (0, 1)
    assert worker.returncode == 0
    assert {child["index"] for child in children} == {0, 1}
    assert len({child["pid"] for child in children}) == len({child["random"] for child in children}) == len(children)
    assert (tmp_path / "imports").read_text().split() == [str(worker.pid)]


def test_timeouts_and_exit_codes_are_reported(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1"):
        with pytest.raises(TaskFailed, match="timeout"):
            call(app, "hang")
        with pytest.raises(TaskFailed, match="code 7"):
            call(app, "crash")
        assert call(app, "describe")["index"] == 0


def test_fork_server_that_has_died_is_replaced(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1", "--max-tasks-per-child", "1") as worker:
        for _ in range(3):
            call(app, "describe")  # a child that was forked before the last kill has lost its parent
            pid = call(app, "describe")["parent"]
            assert pid not in (1, worker.pid)
            os.kill(pid, signal.SIGKILL)
        call(app, "describe")
    assert (tmp_path / "imports").read_text().split() == [str(worker.pid)]


def test_fork_server_that_dies_before_its_reply_leaves_no_second_child(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1", "--max-tasks-per-child", "1"):
        call(app, "describe")
        (tmp_path / "die-after-next-fork").touch()
        for _ in range(3):
            call(app, "describe")
        until(lambda: any(tmp_path.glob("orphan-*")), timeout=60)
        orphan_pid = int(next(tmp_path.glob("orphan-*")).name.removeprefix("orphan-"))
        until(lambda: not is_running(orphan_pid), timeout=60)
    assert not (tmp_path / f"after-fork-{orphan_pid}").exists()


def test_forked_child_runs_after_fork_hooks_and_exit_functions_but_deletes_no_shared_file(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1", "--max-tasks-per-child", "1"):
        pid = call(app, "describe")["pid"]
        until((tmp_path / f"exit-{pid}").exists, timeout=60)
        assert (tmp_path / f"after-fork-{pid}").exists()
        assert call(app, "count_temporary_folders") == 2


def test_child_cleans_up_after_itself_and_only_the_worker_after_the_import(app, tmp_path):
    (tmp_path / "certificate").touch()
    with run_worker(tmp_path, "--concurrency", "1", "--max-tasks-per-child", "1"):
        child_pid = call(app, "create_own_folders")
        until(lambda: (tmp_path / f"exit-{child_pid}").exists() and not is_running(child_pid), timeout=60)
        tunnel_pid = int(next(tmp_path.glob("tunnel-*")).name.removeprefix("tunnel-"))
        assert list(tmp_path.glob("own-*")) == []
        assert (tmp_path / "certificate").exists()
        assert is_running(tunnel_pid)
    assert not (tmp_path / "certificate").exists()
    until(lambda: not is_running(tunnel_pid))


def test_soft_timeout_interrupts_a_handler_that_has_used_the_alarm_timer(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1"), pytest.raises(TaskFailed, match="soft_timeout"):
        call(app, "use_alarm")


def test_child_that_freezes_during_its_task_is_replaced(app, tmp_path):
    (tmp_path / "short-suspension-timeout").touch()
    with run_worker(tmp_path, "--concurrency", "1"):
        with pytest.raises(TaskFailed, match="killed by SIGKILL"):
            call(app, "freeze")
        assert call(app, "describe")["index"] == 0


def test_sigusr1_does_not_stop_the_worker(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1") as worker:
        child_pid = call(app, "describe")["pid"]
        for pid in (worker.pid, child_pid):
            os.kill(pid, signal.SIGUSR1)
        assert call(app, "describe")["pid"] == child_pid


def test_no_process_outlives_a_killed_worker(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1") as worker:
        child = call(app, "describe")
        worker.kill()
    until(lambda: not is_running(child["pid"]) and not is_running(child["parent"]), timeout=30)


@pytest.mark.parametrize("preload", ["--preload", "--no-preload"])
def test_handler_that_changes_directory_enqueues_to_the_same_file(app, tmp_path, preload):
    with run_worker(tmp_path, "--concurrency", "1", preload):
        assert app.handle(call(app, "spawn_elsewhere")).result(timeout=60)["index"] == 0
    assert not list((tmp_path / "elsewhere").iterdir())


def test_worker_that_waits_for_the_hook_of_a_crashed_task_is_not_ready(app, tmp_path):
    (tmp_path / "block-hook").touch()
    handle = app.ref("crash").enqueue()
    with run_worker(tmp_path, "--concurrency", "1") as worker:
        try:
            until(lambda: f"waits for the hooks of task {handle.id}" in health.ask(worker.pid, "ready"), timeout=60)
        finally:
            (tmp_path / "block-hook").unlink()
        until(lambda: health.ask(worker.pid, "ready") == "ready", timeout=60)


def test_hook_of_a_crashed_task_delays_no_other_worker_slot(app, tmp_path):
    (tmp_path / "block-hook").touch()
    handle = app.ref("crash").enqueue()
    with run_worker(tmp_path, "--concurrency", "2") as worker:
        try:
            until(lambda: f"waits for the hooks of task {handle.id}" in health.ask(worker.pid, "ready"), timeout=60)
            assert call(app, "describe")["index"] in (0, 1)
        finally:
            (tmp_path / "block-hook").unlink()


def test_worker_whose_child_is_frozen_is_not_ready(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1") as worker:
        pid = call(app, "describe")["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            until(lambda: all(") T" in path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")))
            handle = app.ref("describe").enqueue()
            until(lambda: f"child process {pid} does not respond" in health.ask(worker.pid, "ready"), timeout=60)
        finally:
            os.kill(pid, signal.SIGCONT)
        handle.result(timeout=60)
        until(lambda: health.ask(worker.pid, "ready") == "ready", timeout=60)


@pytest.mark.parametrize("preload", ["--preload", "--no-preload"])
def test_child_that_holds_the_gil_ends_with_its_killed_worker(app, tmp_path, preload):
    app.ref("hold_gil").enqueue()
    with run_worker(tmp_path, "--concurrency", "1", preload) as worker:
        until((tmp_path / "pids").exists, timeout=60)
        worker.kill()
    child_pid, program_pid = map(int, (tmp_path / "pids").read_text().split())
    until(lambda: not is_running(child_pid) and not is_running(program_pid), timeout=30)


def test_program_of_a_finished_task_survives_the_replacement_of_its_child(app, tmp_path):
    with run_worker(tmp_path, "--concurrency", "1", "--max-tasks-per-child", "1"):
        pid = call(app, "start_program")
        call(app, "describe")
    assert is_running(pid)
    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("blocking_file", ["block-hook", "block-async-hook"])
def test_pool_continues_while_the_hook_of_a_crashed_task_hangs(app, tmp_path, blocking_file):
    (tmp_path / "short-hook-timeout").touch()
    (tmp_path / blocking_file).touch()
    handle = app.ref("crash").using(retry=Retry(max_attempts=1)).enqueue()
    with run_worker(tmp_path, "--concurrency", "1"):
        with pytest.raises(TaskFailed, match="code 7"):
            handle.result(timeout=60)
        assert call(app, "describe")["index"] == 0
        (tmp_path / blocking_file).unlink()
        until((tmp_path / f"dead-{handle.id}").exists, timeout=60)


@pytest.mark.parametrize("preload", ["--preload", "--no-preload"])
def test_frozen_child_is_replaced_and_its_task_loses_no_attempt(app, tmp_path, preload):
    (tmp_path / "short-unresponsive-timeout").touch()
    with run_worker(tmp_path, "--concurrency", "1", preload):
        pid = call(app, "describe")["pid"]
        os.kill(pid, signal.SIGSTOP)
        until(lambda: all(") T" in path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")))
        handle = app.ref("describe").enqueue()
        assert handle.result(timeout=60)["pid"] != pid
    assert handle.info().attempt == 1


def test_child_that_hangs_while_it_starts_is_replaced(app, tmp_path):
    (tmp_path / "short-start-timeout").touch()
    with run_worker(tmp_path, "--concurrency", "1"):
        pid = call(app, "describe")["pid"]
        (tmp_path / "hang-next-start").touch()
        os.kill(pid, signal.SIGKILL)
        until(lambda: not (tmp_path / "hang-next-start").exists(), timeout=60)
        assert call(app, "describe")["pid"] != pid


def test_handler_that_closes_stderr_does_not_stop_the_worker(app, tmp_path):
    handle = app.ref("close_stderr").using(retry=Retry(max_attempts=1)).enqueue()
    with run_worker(tmp_path, "--concurrency", "1"), pytest.raises(TaskFailed, match="logged to a closed stream"):
        handle.result(timeout=60)
