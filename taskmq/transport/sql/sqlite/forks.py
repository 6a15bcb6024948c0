"""Delay fork() while a thread is inside SQLite, because the child would inherit locks that are never released.

Every use of a connection passes through a gate. Before a fork, the gates close and wait until all threads have left.
Afterwards the parent reopens them, and the child, which has no other threads, resets them.
"""

from __future__ import annotations

import threading
import time
import weakref
from contextlib import suppress

from taskmq._utils import system

FORK_TIMEOUT = 5.0
"""Seconds that a fork waits for a long transaction before it proceeds anyway."""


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


def _before() -> None:
    for gate in list(_gates):
        gate.close()


def _after_in_parent() -> None:
    for gate in list(_gates):
        gate.open()


def _after_in_child() -> None:
    for gate in list(_gates):
        gate.reset()


system.register_at_fork(before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
