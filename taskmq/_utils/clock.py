"""Time comes in through a Clock, so that tests can say what time it is.

Wall time is integer microseconds since the epoch (model.md §9). Durations inside a process never decide what the store
does; those of leases are measured with ``monotonic``.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Protocol

SECOND = 1_000_000
"""One second in the unit of all stored times and durations: microseconds."""


monotonic = partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic
"""Seconds that only grow, also while the machine sleeps: leases end meanwhile. Linux stops ``time.monotonic`` then."""


class Clock(Protocol):
    """Where "now" comes from."""

    def now(self) -> int:
        """Microseconds since the epoch."""
        ...


class SystemClock:
    """The machine's wall clock."""

    def now(self) -> int:
        return time.time_ns() // 1000
