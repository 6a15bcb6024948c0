"""When a process freezes while holding the write lock, other processes get an error instead of waiting."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskmq import App
from taskmq.errors import TransportUnavailable

FREEZE = """
import os, signal, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("BEGIN IMMEDIATE")
os.kill(os.getpid(), signal.SIGSTOP)
"""


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    app = App(f"sqlite:///{tmp_path / 'q.db'}?timeout=3600")
    app.store.stats()
    yield app
    app.close()


@pytest.fixture
def frozen(app: App, tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A process that was stopped inside a transaction."""
    process = subprocess.Popen([sys.executable, "-c", FREEZE, str(tmp_path / "q.db")])
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
    yield process
    process.kill()
    process.wait()


def test_enqueue_fails_when_lock_owner_is_stopped(app: App, frozen: subprocess.Popen[bytes]) -> None:
    """An enqueue fails even with a one-hour timeout, and the error names the lock's holder and the remedy."""
    with pytest.raises(TransportUnavailable, match=f"process {frozen.pid} .* is stopped: .* kill -CONT {frozen.pid}"):
        app.ref("h").enqueue()


def test_writes_resume_when_lock_owner_continues(app: App, frozen: subprocess.Popen[bytes]) -> None:
    """Once the stopped process has ended its transaction, others can write immediately."""
    frozen.send_signal(signal.SIGCONT)
    assert app.ref("h").enqueue().state()
