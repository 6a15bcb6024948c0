"""The server's clock: in a transaction, and between them.

The store's clock decides (model.md §9), so that workers' clocks may be wrong by minutes. So the time that a transaction
decides with is the server's own, in the statement itself or told with the rows that it locks, which costs no exchange
(``ServerTime``). An idle worker has to know how long it may sleep, and to ask each time would be an exchange more. For
that the server's time is asked every few seconds, and in between this machine's monotonic clock, which nobody sets,
counts on from there (``ServerClock``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Protocol

from taskmq.transport.sql.rows import QueueRow

EVERY = 5.0
"""Seconds between two questions; a clock that is set on the server is followed after that."""
QUICK, TRIES = 20_000_000, 3
"""Nanoseconds in which an exchange tells the time well enough, and how many are tried: the quickest counts."""

Told = tuple[int, int, int]
"""The server's time in microseconds, and this machine's monotonic one in nanoseconds before and after the exchange."""


class ServerClock:
    """About the server's time: wrong by at most half of the quickest exchange. ``ask`` makes one."""

    def __init__(self, ask: Callable[[], Told]) -> None:
        self._ask = ask
        self._offset = 0
        self._asked = float("-inf")

    def now(self) -> int:
        """Microseconds since the epoch, by the server. Asks it when the last answer is old; may raise its errors."""
        if time.monotonic() - self._asked > EVERY:
            told, before, after = self._ask()
            for _ in range(TRIES - 1):
                if after - before <= QUICK:
                    break
                told, before, after = min((told, before, after), self._ask(), key=_length)
            self._offset = told - (before + after) // 2000
            self._asked = time.monotonic()
        return time.monotonic_ns() // 1000 + self._offset


def _length(told: Told) -> int:
    return told[2] - told[1]


class Answer(Protocol):
    """A statement that was kept back; its rows are there once it has been sent."""

    rows: list[tuple[Any, ...]]


class ServerTime:
    """The time of one transaction. ``held``: what stands for the server's in tests."""

    clock_text: ClassVar[str]
    """The question for the server's time."""
    held: int | None
    _told: int | None
    _asked: Answer | None = None
    _pending: list[Any]

    def _later(self, statement: str) -> Answer:
        raise NotImplementedError

    def send(self) -> None:
        """Send what was kept back."""
        raise NotImplementedError

    def _hold(self, held: int | None) -> None:
        self.held = self._told = held

    def _read_clock(self, rows: Sequence[QueueRow]) -> None:
        """The time comes with the rows of queues."""
        if self.held is None and rows:
            self._told = rows[0].read_at

    def ask_now(self) -> None:
        if self._told is None and self._asked is None:
            self._asked = self._later(self.clock_text)

    def now(self) -> int:
        """The time of this transaction."""
        if self._told is None:
            self.ask_now()
            assert self._asked is not None
            if self._asked in self._pending:
                self.send()
            self._told = int(self._asked.rows[0][0])
        return self._told
