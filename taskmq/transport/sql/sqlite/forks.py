"""Make SQLite safe to use on both sides of fork().

A fork waits while a thread is inside SQLite, because the child would inherit mutexes that are never released.
Every use of a connection passes through a gate. Before a fork, the gates close and wait until all threads have left.
Afterwards the parent reopens them, and the child, which has no other threads, resets them.

The child inherits SQLite's record of its file locks, but not the locks. While an inherited connection is open, new
connections therefore take no lock, and another process may delete the write-ahead log that they use. The child closes
the inherited connections before it opens its own.
"""

from __future__ import annotations

import atexit
import sqlite3
import threading
import time
import weakref
from contextlib import suppress

from taskmq._utils import system
from taskmq._utils.fork_safety import renew_in_forks

FORK_TIMEOUT = 5.0
"""Seconds that a fork waits for a long transaction before it proceeds anyway."""


class SqliteConnection(sqlite3.Connection):
    """A connection that closes when garbage collected. Few programs close their app, and Python 3.13 would warn."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True
        super().close()

    def __del__(self) -> None:
        with suppress(sqlite3.ProgrammingError):  # it was never opened
            self.close()


class ForkGate:
    """A context manager around each use of SQLite. Any number of threads may be inside, except during a fork.

    It uses a raw lock and a list because, unlike a Condition, their operations cannot be split by an interrupt.
    """

    def __init__(self) -> None:
        self.reset()
        _gates.add(self)

    def reset(self) -> None:
        """Reset the gate to open and empty."""
        self._gate = threading.Lock()
        self._inside: list[None] = []
        self._paths: weakref.WeakKeyDictionary[SqliteConnection, str] = weakref.WeakKeyDictionary()

    def register(self, connection: SqliteConnection, path: str) -> None:
        """Record a connection that is used only inside this gate."""
        self._paths[connection] = path

    def idle_connections(self) -> dict[SqliteConnection, str]:
        """Return the open connections with their paths, or none if a thread is still inside the gate."""
        if self._inside:
            return {}
        return {connection: path for connection, path in self._paths.items() if not connection.is_closed}

    def __enter__(self) -> None:
        with self._gate:
            self._inside.append(None)

    def __exit__(self, *error: object) -> None:
        self._inside.pop()

    def close(self) -> None:
        """Block new entries and wait until all threads have left."""
        end = time.monotonic() + FORK_TIMEOUT
        self._gate.acquire(timeout=FORK_TIMEOUT)
        while self._inside and time.monotonic() < end:
            time.sleep(0.0005)

    def open(self) -> None:
        """Allow entries again."""
        with suppress(RuntimeError):  # another fork held the gate throughout
            self._gate.release()


_gates: weakref.WeakSet[ForkGate] = weakref.WeakSet()


class InheritedConnections:
    """The connections that this process has inherited through a fork."""

    def __init__(self) -> None:
        self.paths: dict[SqliteConnection, str] = {}
        renew_in_forks(self, InheritedConnections._make_lock)

    def _make_lock(self) -> None:
        self._closing = threading.Lock()

    def close(self) -> None:
        """Close the connections without changing their files.

        If SQLite got the write lock, it would delete the write-ahead log, which by now may be another process's log.
        """
        with self._closing:
            while self.paths:
                connection, path = self.paths.popitem()
                with suppress(OSError), system.block_write_locks(path):  # the file may have been moved or deleted
                    connection.close()


inherited_connections = InheritedConnections()
atexit.register(inherited_connections.close)


def _before() -> None:
    for gate in list(_gates):
        gate.close()


def _after_in_parent() -> None:
    for gate in list(_gates):
        gate.open()


def _after_in_child() -> None:
    for gate in list(_gates):
        inherited_connections.paths.update(gate.idle_connections())
        gate.reset()


system.register_at_fork(before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
