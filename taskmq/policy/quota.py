"""What an application's quotas let in: so many tasks at a time, so many in a while, or both."""

from __future__ import annotations

from dataclasses import dataclass

from taskmq.policy import key_rate
from taskmq.queue import Rate

SUBMITS, STARTS = ("max_queued", "submit_rate"), ("max_running", "start_rate")
"""Names of an application's quotas: a bound of what there is, and a rate of what comes."""


@dataclass(slots=True)
class Allowance:
    """Of the submits or the starts of one application.

    ``most``    of its tasks at a time, ``current`` are there; None: any number
    ``rate``    of those that come, ``booked`` until when (key_rate.py); None: any
    """

    most: int | None = None
    rate: Rate | None = None
    current: int = 0
    booked: int = 0

    def free(self, now: int) -> int:
        """How many more may come now, where anything bounds them; 0 or less: none."""
        rooms = [] if self.most is None else [self.most - self.current]
        if self.rate is not None:
            rooms.append(key_rate.tokens(self.rate, self.booked, now))
        return min(rooms)

    def take(self, count: int, now: int) -> None:
        """So many have come."""
        self.current += count
        if self.rate is not None:
            self.booked = key_rate.book(self.rate, self.booked, now, count)

    def taken(self, now: int) -> int | None:
        """How many of the rate's tokens are taken; None: there is no rate."""
        return None if self.rate is None else key_rate.burst(self.rate) - key_rate.tokens(self.rate, self.booked, now)

    def opens_at(self, now: int) -> int | None:
        """When the rate lets in the next one; None: now."""
        return None if self.rate is None else key_rate.opens_at(self.rate, self.booked, now)
