"""The queues that a worker claims from: those that were named, and those of the store that a pattern covers.

Queues come and go while a worker works, so it looks again every second, ahead of a claim. A look reads names only.
While somebody waits until all is done, it looks ahead of every claim: the last task may have published into a new
queue.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from math import inf

from taskmq._utils.clock import monotonic
from taskmq._utils.validation import covers
from taskmq.transport.base import Store
from taskmq.transport.queue_config import queue_names

log = logging.getLogger("taskmq.worker")

LOOK = 0.9
"""Seconds between two looks; a little less than an idle worker sleeps."""
MANY = 2000
"""More queues than this are too many for one worker: each claim asks which of them have work."""
NAMED = 5
"""Most names in one line of the log."""


class Subscription:
    """What one worker subscribes to. ``queues``: the names that it claims from now.

    ``found`` is called with the names that a look has brought, before they are claimed from.
    """

    def __init__(self, store: Store, asked: Sequence[str], found: Callable[[Sequence[str]], None]) -> None:
        self._store = store
        self._found = found
        self._patterns = [one for one in asked if "*" in one]
        self._named = tuple(one for one in asked if "*" not in one)
        self._known: list[str] = []
        self._look_at = 0.0 if self._patterns else inf
        self.queues: Sequence[str] = self._named
        self._warn_of_many()

    def look(self, *, at_once: bool = False) -> None:
        """Take in queues that are new and drop those that are gone, if it is time to look."""
        if not self._patterns or (monotonic() < self._look_at and not at_once):
            return
        names = queue_names(self._store)
        if names != self._known:
            covered = [name for name in names if name not in self._named and covers(self._patterns, name)]
            if new := sorted({*covered}.difference(self.queues)):
                more = f" and {len(new) - NAMED:,} more" if len(new) > NAMED else ""
                log.info("queues found for %s: %s%s", ", ".join(self._patterns), ", ".join(new[:NAMED]), more)
                self._found(new)
            self._known, self.queues = names, (*self._named, *covered)
            if new:
                self._warn_of_many()
        self._look_at = monotonic() + LOOK

    def _warn_of_many(self) -> None:
        if len(self.queues) > MANY:
            log.warning(
                "this worker takes tasks from %s queues. Each claim asks which of them have work: "
                "above %s, split them among workers, or use partitions of one queue",
                *(f"{len(self.queues):,}", f"{MANY:,}"),
            )


__all__ = ["Subscription"]
