"""A server that does not answer: how long an answer may take, and what is done until there is one again.

Nothing says that a host has lost its power, was frozen, or that a firewall has forgotten a connection: the answer just
does not come. So every answer has a limit (``?read_timeout=``), and whoever waits for one waits no longer. What the
server itself may let others wait for is shorter, or a wait for a lock would be taken for a dead host: first a session
that stands still inside a transaction is ended, so that others get its locks, then a wait for a lock is over.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from threading import Lock
from time import monotonic

ANSWER = 15.0
"""Seconds that an answer may take."""
CONNECT = 3
"""Seconds that a connection may take to open. Whoever waits longer for a host that is gone does not notice soon that
another one has taken over.
"""
HUSH, HEARD = 1.0, 1.5
"""An answer that takes so many seconds has the server asked whether it still takes connections; one that has not said
so after so many more is silent. A server that is only slow says it at once.
"""
OPTIONS = "pool is a number of connections from 1, timeout and read_timeout are seconds above 0"
LONG = 20
"""So many times as long may take what an operator asks for, and what deletes much."""
RESTED, ASKED = 10.0, 3.0
"""A connection that was not used for so many seconds is asked first whether it is still there, which takes a moment or
so many seconds."""


def stands_still(answer: float) -> int:
    """Seconds after which the server ends a session that does nothing inside a transaction: its process was stopped,
    or its machine is gone, and others wait for its locks.
    """
    return max(1, round(answer / 3))


def waits(answer: float) -> int:
    """Seconds that a statement may wait for a lock."""
    return max(1, round(answer * 2 / 3))


class Lookout:
    """Watches the only address of a URL while answers are late. ``is_silent`` asks it as a newcomer.

    While it is silent there is nowhere else to go, and a server that was only frozen will still answer. Once it speaks
    to newcomers again and not on an older connection, another server has the address, or the way there has changed.
    """

    def __init__(self, is_silent: Callable[[], bool]) -> None:
        self._is_silent = is_silent
        self._asking = Lock()
        self._silent = self._heard = -inf

    def gone(self, since: float) -> bool:
        """Whether to give up a connection that has waited since this moment; asked after each ``HUSH``."""
        if since <= self._silent < self._heard:
            return monotonic() - self._heard >= HUSH / 2
        if monotonic() - self._heard >= HUSH and self._asking.acquire(blocking=False):  # one asks for all
            try:
                if self._is_silent():
                    self._silent = monotonic()
                else:
                    self._heard = monotonic()
            finally:
                self._asking.release()
        return False
