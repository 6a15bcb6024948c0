"""When a target that is down is tried again. Essay: a target that is down costs no attempts.

A task is started when a connection stands, and handed back where none can be made: so a target that is not there costs
its tasks nothing, and claims rest for a second, then two, four and at last a minute. After a rest one task alone tries
whether it is there again.

What is behind a proxy fails otherwise: the proxy answers 502, or nobody does. Such an attempt counts, for a task may
itself be what ends its handler; but several in a row are taken for a target that is down.
"""

from __future__ import annotations

import time

IN_A_ROW = 5
"""Attempts without a word of the target itself."""
LONGEST = 60.0


class Rest:
    """The rests of one target, on the monotonic clock."""

    def __init__(self) -> None:
        self._suspicions = 0
        self._rests = 0
        self._until = 0.0

    def left(self) -> float:
        """Seconds for which nothing is to be sent."""
        return max(0.0, self._until - time.monotonic())

    @property
    def trying(self) -> bool:
        """Whether it is not known yet that the target is there again."""
        return self._rests > 0

    def well(self) -> None:
        """The target has said something."""
        self._suspicions = self._rests = 0

    def suspect(self) -> bool:
        """There was no word of it; whether that begins a rest."""
        self._suspicions += 1
        return (self._suspicions >= IN_A_ROW or self.trying) and self.down()

    def down(self) -> bool:
        """Start a delay twice as long as the previous one. Return False if a delay is already running."""
        if self.left():
            return False
        self._rests += 1
        self.asked(min(LONGEST, 2.0 ** (self._rests - 1)))
        return True

    def asked(self, seconds: float) -> None:
        """Send nothing for so long."""
        self._until = max(self._until, time.monotonic() + seconds)
