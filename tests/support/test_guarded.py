"""Servers of tests do not outlive the tests."""

import signal
import subprocess
import sys
from pathlib import Path

from tests.support.guarded import GuardedProcess
from tests.support.processes import is_running
from tests.support.redis_cluster import wait_until

STARTER = """
import subprocess, sys, threading
from tests.support.guarded import GuardedProcess

def start():
    print(GuardedProcess(["sleep", "1000"], sys.argv[1], stdout=subprocess.DEVNULL).pid, flush=True)

thread = threading.Thread(target=start)
thread.start()
thread.join()
sys.stdin.read()
"""


def test_process_exits_when_parent_is_killed(tmp_path: Path) -> None:
    """Its folder goes, too; the end of the thread that started it is not the end."""
    folder = tmp_path / "data"
    folder.mkdir()
    arguments = [sys.executable, "-c", STARTER, str(folder)]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as starter:
        assert starter.stdout is not None
        pid = int(starter.stdout.readline())
        assert is_running(pid)
        assert folder.exists()
        starter.send_signal(signal.SIGKILL)
    wait_until(lambda: not is_running(pid), "it is still there")
    wait_until(lambda: not folder.exists(), "its folder is still there")


def test_exited_process_is_no_longer_watched(tmp_path: Path) -> None:
    """A process that reuses the pid is left alone, and the folder is kept for the next start."""
    process = GuardedProcess(["true"], str(tmp_path))
    watch = process._watch
    assert watch is not None
    assert process.wait(10) == 0
    assert watch.poll() == 0
    assert tmp_path.exists()
