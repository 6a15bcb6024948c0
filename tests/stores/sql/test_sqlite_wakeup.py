"""How a wait on a SQLite file learns of what another connection has written."""

import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

from taskmq._stores.sql.sqlite import wakeup
from taskmq._stores.sql.sqlite.wakeup import HAS_WORK, NEVER, InotifySleeper, PollingSleeper, Wakeup
from tests.support.signals import TIMEOUT

LINUX = pytest.mark.skipif(sys.platform != "linux", reason="inotify is Linux's")


class File:
    """A database file with a flag in it."""

    def __init__(self, folder: Path) -> None:
        self.path = str(folder / "f.db")
        with self.connection() as writer:
            writer.execute("PRAGMA journal_mode=WAL")
            writer.execute("CREATE TABLE flag(up)")
        self.looks = 0

    @contextmanager
    def connection(self) -> Iterator[sqlite3.Connection]:
        connection = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
        try:
            yield connection
        finally:
            connection.close()

    def look(self, connection: sqlite3.Connection) -> float:
        row = connection.execute("SELECT 1 FROM flag").fetchone()
        self.looks += 1  # after the query, because a test writes as soon as it sees this
        return HAS_WORK if row else NEVER

    def wait(self, waiter: Wakeup, timeout: float = TIMEOUT) -> bool:
        return waiter._until(self.look, self.connection, nullcontext(), timeout, lambda: 0)


@pytest.fixture
def file(tmp_path: Path) -> File:
    return File(tmp_path)


def while_waiting(file: File, waiter: Wakeup, act: Callable[[sqlite3.Connection], Any]) -> bool:
    """Return the result of a wait during which another connection does this."""
    answers: list[bool] = []
    with file.connection() as writer:
        writer.execute("SELECT 1 FROM flag").fetchall()  # the WAL is there, as with any open store
        thread = threading.Thread(target=lambda: answers.append(file.wait(waiter)))
        thread.start()
        while not file.looks:
            pass
        act(writer)
        thread.join(2 * TIMEOUT)
    return answers[0]


@pytest.mark.parametrize("trusted", [True, False])
def test_a_commit_of_another_connection_ends_the_wait(file: File, trusted: bool) -> None:
    waiter = Wakeup()
    waiter._trusted = trusted and waiter._trusted
    assert while_waiting(file, waiter, lambda writer: writer.execute("INSERT INTO flag VALUES(1)"))


def test_wake_ends_wait_without_work(file: File) -> None:
    waiter = Wakeup()
    assert not while_waiting(file, waiter, lambda _: waiter.wake())


def test_a_wait_ends_when_its_time_is_over(file: File) -> None:
    assert not file.wait(Wakeup(), timeout=0.01)


@LINUX
def test_idle_file_is_rarely_polled(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps: list[float] = []
    sleep = InotifySleeper.sleep

    def recorded(self: InotifySleeper, timeout: float, *, ignore_writes: bool = False) -> tuple[bool, bool]:
        sleeps.append(timeout)
        return sleep(self, timeout, ignore_writes=ignore_writes)

    monkeypatch.setattr(InotifySleeper, "sleep", recorded)
    monkeypatch.setattr(wakeup, "QUIET_POLL", 5.0)
    assert while_waiting(file, Wakeup(), lambda writer: writer.execute("INSERT INTO flag VALUES(1)"))
    assert sleeps[0] == 5.0
    assert all(time <= wakeup.POLL for time in sleeps[1:])


@LINUX
def test_missed_notification_falls_back_to_polling(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    """A commit that appears without a notification makes this wait and all later ones poll."""

    def silent(self: InotifySleeper, timeout: float, *, ignore_writes: bool = False) -> tuple[bool, bool]:
        writer.execute("INSERT INTO flag VALUES(1)")
        return False, False

    monkeypatch.setattr(InotifySleeper, "sleep", silent)
    waiter = Wakeup()
    with file.connection() as writer:
        writer.execute("SELECT 1 FROM flag").fetchall()
        assert file.wait(waiter)
    assert not waiter._trusted
    with file.connection() as connection:
        assert isinstance(waiter._sleeper(connection), PollingSleeper)


@LINUX
def test_slow_commit_keeps_notifications_enabled(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that takes its time between the write and the commit does not cost the kernel its trust."""
    monkeypatch.setattr(wakeup, "QUIET", 0.0)
    monkeypatch.setattr(wakeup, "QUIET_POLL", 0.01)
    waiter = Wakeup()

    def slow(writer: sqlite3.Connection) -> None:
        with file.connection() as other:
            other.execute("UPDATE flag SET up=2")
        writer.execute("INSERT INTO flag VALUES(1)")

    assert while_waiting(file, waiter, slow)
    assert waiter._trusted


@LINUX
def test_file_watches_are_reused(file: File) -> None:
    waiter = Wakeup()
    with file.connection() as keeps_the_wal:
        keeps_the_wal.execute("SELECT 1 FROM flag").fetchall()
        for _ in range(5):
            file.wait(waiter, timeout=0.001)
    assert len(waiter.spare) == 1
