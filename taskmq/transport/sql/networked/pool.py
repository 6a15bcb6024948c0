"""A connection pool that serves callers in arrival order.

A semaphore is not fair enough: a thread that returns a connection and immediately asks again would overtake the waiting
threads, and could starve them.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from typing import Any, Generic, Protocol, TypeVar

from taskmq.errors import TransportUnavailable


class Closable(Protocol):
    """A driver connection."""

    def close(self) -> Any:
        """Close the connection."""
        ...


C = TypeVar("C", bound=Closable)

_inherited: list[object] = []
"""Connections inherited through a fork. They are kept because garbage collection would close the parent's sessions."""


class _Idle(deque[tuple[C, float]]):
    """Idle connections and when each became idle. ``cleared`` counts how often the pool has been cleared."""

    cleared = 0


class Pool(Generic[C]):
    """A pool of at most ``size`` connections, which ``connect`` opens on demand.

    ``usable`` returns whether a connection may go back to the pool. ``answers`` returns whether a connection that was
    idle for the given seconds is still alive. ``timeout`` is the number of seconds to wait for a connection.
    """

    def __init__(
        self,
        connect: Callable[[], C],
        usable: Callable[[C], bool],
        answers: Callable[[C, float], bool],
        size: int,
        timeout: float,
    ) -> None:
        self._connect = connect
        self._usable = usable
        self._answers = answers
        self._size = size
        self._timeout = timeout
        self._idle: _Idle[C] = _Idle()
        self._closed = False
        self._reset_state()

    def _reset_state(self) -> None:
        self._mutex = threading.Lock()
        self._free = self._size
        self._waiting: deque[threading.Lock] = deque()

    @contextmanager
    def connection(self) -> Iterator[C]:
        """Lend a connection to one caller. Raise TransportUnavailable if none becomes free in time."""
        self._take_turn()
        try:
            connection = self._take_idle() or self._connect()
            cleared = self._idle.cleared
            try:
                yield connection
            finally:
                if self._closed or cleared != self._idle.cleared or not self._usable(connection):
                    with suppress(Exception):  # PyMySQL raises if it is already closed
                        connection.close()
                else:
                    self._idle.append((connection, time.monotonic()))
                    if self._closed:  # the pool was closed concurrently
                        self.clear()
        finally:
            self._end_turn()

    def _take_idle(self) -> C | None:
        """Return the most recently used idle connection. If that one is dead, discard the older ones too."""
        try:
            connection, since = self._idle.pop()
        except IndexError:
            return None
        if self._answers(connection, time.monotonic() - since):
            return connection
        with suppress(Exception):
            connection.close()
        self.clear()
        return None

    def _take_turn(self) -> None:
        turn = threading.Lock()
        with self._mutex:
            if self._free:
                self._free -= 1
                return
            turn.acquire()
            self._waiting.append(turn)
        if turn.acquire(timeout=self._timeout):
            return
        with self._mutex:
            if turn not in self._waiting:  # the turn arrived just after the timeout
                return
            self._waiting.remove(turn)
        raise TransportUnavailable(
            f"all {self._size} connections of this process have been busy for {self._timeout:g} s; "
            "nothing was stored (raise ?pool= in the URL for more connections)"
        )

    def _end_turn(self) -> None:
        with self._mutex:
            if self._waiting:
                self._waiting.popleft().release()  # direct handover, so no other caller can overtake
            else:
                self._free += 1

    def share(self) -> Pool[C]:
        """Return a pool that shares the idle connections but has its own limit of ``size`` callers."""
        other = copy(self)
        other._reset_state()
        return other

    def clear(self) -> None:
        """After an outage, close the idle connections, and close those in use when they are returned."""
        self._idle.cleared += 1
        while self._idle:
            with suppress(Exception):  # another thread took the last one, or it is already closed
                self._idle.pop()[0].close()

    def close(self) -> None:
        """Close the idle connections, and close those in use when they are returned."""
        self._closed = True
        self.clear()

    def leave_to_parent(self) -> None:
        """In a forked child, abandon the parent's connections without closing them."""
        _inherited.extend(connection for connection, _ in self._idle)
        self._idle.clear()
        self._reset_state()
