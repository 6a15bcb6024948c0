"""One writer a process, many callers a commit. Essay: group commit and the turnstile.

SQLite lets one connection write at a time, and with ``synchronous=FULL`` each commit waits for the disk. Callers that
come together therefore share a transaction (``transport/group_commit.py``). Each caller's statements stand in a
SAVEPOINT of their own: an error undoes them and is raised there only; a failed COMMIT is raised to all of the group.

Who writes a hundred tasks at a time commits alone: others would wait for that at each step of a short task. Whose calls
are long is not declared, it shows in the processor time of the last ones (``connection.py``). Beside a flood, a short
write waits for half as much of others' work (99th percentile).

Between processes SQLite's own waiting – sleep longer after every miss – is grossly unfair: waits of seconds beside a
busy writer. So writers pass a *turnstile*, a file lock that is held while trying to begin and given back as soon as
the transaction has begun. A writer that has just finished and wants to go again finds the turnstile in the hands of
whoever waits for the database, so it cannot barge. It is polled with a deadline rather than awaited: a process that
was stopped in the middle of a transaction must turn into a clear error here, not into a hang. Nobody waits out his
patience for one that stands still: who holds the database is looked up (``lock_owner.py``), and named.
"""

from __future__ import annotations

import os
import random
import sqlite3
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from taskmq.errors import TransportError, TransportUnavailable
from taskmq.transport.group_commit import Call, Group
from taskmq.transport.sql.sqlite.errors import map_errors
from taskmq.transport.sql.sqlite.forks import ForkGate
from taskmq.transport.sql.sqlite.lock_owner import Holder, holder

try:
    import fcntl
except ImportError:  # pragma: no cover - not on this platform: SQLite's own locks remain
    fcntl = None  # type: ignore[assignment]

PAUSE = (0.0001, 0.0004)
"""Seconds between two tries to get a turn, at random within."""
LOOK = 1.0
"""Seconds between two looks at who holds the database; one that is found stopped twice in a row is not waited for."""

T = TypeVar("T")
Work = Callable[[], Any]


class Writer:
    """Runs callers' work in shared transactions on one connection."""

    def __init__(self, connection: sqlite3.Connection, turnstile: Turnstile, gate: ForkGate) -> None:
        self._connection = connection
        self._gate = gate
        self._turnstile = turnstile
        self.group: Group[Work, Any] = Group(self._commit)

    def run(self, work: Callable[[], T], long: bool = False) -> T:
        """Run ``work`` inside a transaction and return its result once it is committed; raises what it raised."""
        return self.group.call(work, long)  # type: ignore[no-any-return]

    def _commit(self, group: Sequence[Call[Work, Any]]) -> None:
        """One transaction for all of the group."""
        with map_errors(), self._gate:
            try:
                self._turnstile.begin(self._connection)
                alone = len(group) == 1
                results = [group[0].wish()] if alone else [self._in_savepoint(call) for call in group]
                self._connection.execute("COMMIT")
            except BaseException:
                if self._connection.in_transaction:
                    self._connection.execute("ROLLBACK")
                raise
        for call, result in zip(group, results, strict=True):
            call.answer(result)

    def _in_savepoint(self, call: Call[Work, Any]) -> Any:
        """Its result; an error is the call's own."""
        run = self._connection.execute
        run("SAVEPOINT caller")
        result = None
        try:
            with map_errors():
                result = call.wish()
        except Exception as error:
            call.error = error
            if not self._connection.in_transaction:
                raise  # the engine gave up the whole transaction (disk full, I/O error): nobody's work stands
            run("ROLLBACK TO caller")
        run("RELEASE caller")
        return result


class _Wait:
    """One wait for a turn: it ends with TransportUnavailable."""

    def __init__(self, database: str, patience: float) -> None:
        self._database = database
        self._patience = patience
        self._end = time.monotonic() + patience
        self._look = time.monotonic() + LOOK
        self._stopped = 0

    def pause(self) -> None:
        """A moment between two tries; raises TransportUnavailable when there is nothing to wait for any more."""
        now = time.monotonic()
        if now > self._end:
            self._give_up(holder(self._database))
        if now > self._look:
            self._look = now + LOOK
            found = holder(self._database)
            self._stopped = self._stopped + 1 if found is not None and found.stopped else 0
            if self._stopped > 1:
                self._give_up(found)
        time.sleep(random.uniform(*PAUSE))

    def _give_up(self, found: Holder | None) -> None:
        who = found or f"another program has had it for {self._patience:g} s. Is one stopped or hanging?"
        raise TransportUnavailable(f"{self._database} is locked: {who} Nothing was stored, try again")


class Turnstile:
    """Fair turns between the processes that write to one database. ``patience``: seconds to wait for a turn."""

    def __init__(self, database: str, patience: float) -> None:
        self._patience = patience
        self._database = database
        self._file: int | None = None
        if fcntl is not None:
            path = f"{database}-lock"
            try:
                self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
            except OSError as error:
                raise TransportError(f"cannot open the lock file {path}: {error.strerror}") from error

    def begin(self, connection: sqlite3.Connection) -> None:
        """Begin a writing transaction when it is this process's turn.

        Raises TransportUnavailable when its patience is over, sqlite3.Error for anything but a busy database.
        """
        wait = None
        while not self._entered():
            wait = wait or _Wait(self._database, self._patience)
            wait.pause()
        try:
            while not _begun(connection):
                wait = wait or _Wait(self._database, self._patience)
                wait.pause()
        finally:
            self._leave()

    def _entered(self) -> bool:
        if self._file is not None:
            try:
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                return False
        return True

    def _leave(self) -> None:
        if self._file is not None:
            fcntl.lockf(self._file, fcntl.LOCK_UN)

    def close(self) -> None:
        """Give up the lock file."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


def _begun(connection: sqlite3.Connection) -> bool:
    try:
        connection.execute("BEGIN IMMEDIATE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            return False
        raise
    return True
