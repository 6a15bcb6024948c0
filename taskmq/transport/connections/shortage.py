"""Share a process's connections while its server refuses further ones.

A worker normally renews its leases on a separate connection. If the server has reached its limit of connections,
the worker's threads take turns on those that the process already has, in the order of their arrival.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Generic, TypeVar

from taskmq._utils.clock import monotonic
from taskmq.transport.connections.reconnect import TooManyConnections

C = TypeVar("C")

CONNECT_INTERVAL = 1.0
"""Seconds after a refusal during which no further connection is requested."""
MAX_WAIT = 2.0
"""Seconds that a caller waits for another thread's connection. An idle worker's poll blocks one for a second."""


class Shortage(Generic[C]):
    """The callers that wait for a connection that this process already has. Create a new instance after a fork."""

    def __init__(self) -> None:
        self.waiters: deque[SimpleQueue[C]] = deque()
        self.on_no_connection: Callable[[], None] = lambda: None
        """Closes the connections that the process does not need. It is called when a wait has timed out."""
        self._mutex = threading.Lock()
        self._has_connected = False
        self._refusal, self._refused_until = "", float("-inf")

    def connect_or_wait(self, connect: Callable[[], C], take_idle: Callable[[], C | None]) -> C:
        """Open a connection. If the server refuses it, return one that ``take_idle`` finds or a thread hands over."""
        if monotonic() >= self._refused_until:
            try:
                new_connection = connect()
            except TooManyConnections as error:
                if not self._has_connected:
                    raise
                self._refusal, self._refused_until = str(error), monotonic() + CONNECT_INTERVAL
            else:
                self._has_connected = True
                return new_connection
        connection = self._wait(take_idle)
        if connection is None:
            self._refused_until = float("-inf")
            self.on_no_connection()
            raise TooManyConnections(self._refusal)
        return connection

    def _wait(self, take_idle: Callable[[], C | None]) -> C | None:
        inbox: SimpleQueue[C] = SimpleQueue()
        with self._mutex:
            self.waiters.append(inbox)  # before the search, so that a connection that is returned meanwhile is seen
            if (connection := take_idle()) is not None:
                self.waiters.remove(inbox)
                return connection
        try:
            return inbox.get(timeout=MAX_WAIT)
        except Empty:
            with self._mutex:
                if inbox.empty():
                    self.waiters.remove(inbox)
                    return None
            return inbox.get()

    def hand_over(self, take_idle: Callable[[], C | None]) -> None:
        """Pass an idle connection to the caller that has waited longest. Call this after returning a connection."""
        with self._mutex:
            if self.waiters and (connection := take_idle()) is not None:
                self.waiters.popleft().put(connection)
