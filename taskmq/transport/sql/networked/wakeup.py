"""Waiting for work on a database server: sleep until a notification, a due time or the next poll.

Notifications come from this process's commits and, if the server relays them, from other processes. A notification is
only a hint. The waiter always queries the database to see whether anything can be claimed.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from taskmq.transport.sql.statements.fragments import NEVER

FOUND = -1
"""The result of a poll that found work."""
MIN_WATCH_INTERVAL, MAX_WATCH_INTERVAL = 0.010, 0.250
"""The first and the longest interval, in seconds, between polls of an awaited task (defaults.md)."""


class _Sleeper:
    """One waiter's event. With ``queues=None``, every notification wakes it."""

    def __init__(self, queues: Collection[str] | None) -> None:
        self.queues = queues
        self._event = threading.Lock()
        self._event.acquire()

    def signal(self) -> None:
        with suppress(RuntimeError):  # already set
            self._event.release()

    def sleep(self, timeout: float) -> None:
        self._event.acquire(timeout=max(0.0, timeout))


class Waiters:
    """The waiters in this process."""

    def __init__(self) -> None:
        self._sleepers: set[_Sleeper] = set()
        self._wakes = 0

    def signal(self, queues: Iterable[str] | None = None) -> None:
        """Wake the waiters for these queues and those that watch a task. With None, wake all waiters."""
        wanted = None if queues is None else set(queues)
        for sleeper in tuple(self._sleepers):
            if wanted is None or sleeper.queues is None or not wanted.isdisjoint(sleeper.queues):
                sleeper.signal()

    def wake(self) -> None:
        """Make every wait return."""
        self._wakes += 1
        self.signal()

    def wait(
        self,
        poll: Callable[[], int],
        queues: Collection[str],
        timeout: float,
        now: Callable[[], int],
        pause: Callable[[], float],
    ) -> bool:
        """Call ``poll`` immediately, on each notification, at the due time that it returned, and every ``pause``.

        ``poll`` returns FOUND, the next due time, or NEVER. Returns False on timeout or after ``wake``.
        """

        def seconds(due: int) -> float:
            return pause() if due == NEVER else min(pause(), (due - now()) / 1e6)

        return self._until(poll, queues, timeout, seconds)

    def watch(self, poll: Callable[[], bool], timeout: float) -> bool:
        """Call ``poll`` immediately and then at growing intervals, until it returns True or the timeout expires."""
        step = MIN_WATCH_INTERVAL / 2

        def seconds(_: int) -> float:
            nonlocal step
            step = min(MAX_WATCH_INTERVAL, 2 * step)
            return step

        return self._until(lambda: FOUND if poll() else NEVER, None, timeout, seconds)

    def _until(
        self,
        poll: Callable[[], int],
        queues: Collection[str] | None,
        timeout: float,
        seconds: Callable[[int], float],
    ) -> bool:
        end = time.monotonic() + timeout
        wakes = self._wakes
        sleeper = _Sleeper(queues)
        self._sleepers.add(sleeper)  # before the first poll, so that no notification is missed
        try:
            while True:
                due = poll()
                if due == FOUND:
                    return True
                left = end - time.monotonic()
                if self._wakes != wakes or left <= 0:
                    return False
                sleeper.sleep(min(left, seconds(due)))
        finally:
            self._sleepers.discard(sleeper)
