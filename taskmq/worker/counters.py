"""How attempts ended, by queue and handler, since the worker started; its row in the table of workers takes that along,
and ``taskmq.metrics`` shows it to Prometheus.

Only the fetch loop counts, in plain numbers. Others read from their threads; a number may then be ahead of
another, and is right the next time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from math import inf

from taskmq.transport.base import WAITS, Totals
from taskmq.worker.jobs import Job

PAIRS = 200
"""So many pairs of queue and handler are counted by name, all others together."""
OTHERS = ""
ENDS = ("succeeded", "failed", "dead", "deferred", "handed_back", "lost")
SUCCEEDED, FAILED, DEAD, DEFERRED, HANDED_BACK, LOST = range(len(ENDS))
BOUNDS = tuple(bound / 1e6 for bound in WAITS)
_EDGES = (-inf, *map(float, WAITS), inf)


class Counts:
    """Of one handler in one queue: ``ends`` how many attempts ended how, ``runs`` how long they ran, by ``BOUNDS``."""

    __slots__ = ("ends", "runs", "seconds")

    def __init__(self) -> None:
        self.ends = [0] * len(ENDS)
        self.runs = [0] * (len(BOUNDS) + 1)
        self.seconds = 0.0


class Waited:
    """Of one priority in one queue, or in ``OTHERS``: how long first attempts waited, by ``WAITS``."""

    __slots__ = ("counts", "microseconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(WAITS) + 1)
        self.microseconds = 0.0


class Meter:
    """The counts of one worker."""

    def __init__(self) -> None:
        self.handlers: dict[tuple[str, str], Counts] = {}
        self.waits: dict[tuple[str, int], Waited] = {}

    def ended(self, jobs: Iterable[Job], how: int) -> None:
        """Attempts have ended in this way, and the store knows. What neighbours have in common is looked up once."""
        queue = handler = priority = None
        shortest, above, up_to = BOUNDS[0], 0.0, 0.0  # the last two: of the last wait's bucket
        for job in jobs:
            delivery, started = job.delivery, job.started
            if delivery.handler != handler or delivery.queue != queue:
                pair = queue, handler = delivery.queue, delivery.handler
                counts, priority = self.handlers.get(pair) or self._begin(pair), None
            counts.ends[how] += 1
            if not started:
                continue
            ran = job.ended - started
            counts.runs[0 if ran <= shortest else bisect_left(BOUNDS, ran)] += 1
            counts.seconds += ran
            if delivery.attempt == 1 and how <= DEAD:
                if delivery.priority != priority:
                    priority = delivery.priority
                    line = delivery.queue if pair in self.handlers else OTHERS, priority
                    waits = self.waits.get(line) or self.waits.setdefault(line, Waited())
                waited = (started - job.claimed) * 1e6 + (job.at - delivery.available_at)
                if waited <= above or waited > up_to:
                    bucket = bisect_left(WAITS, waited)
                    above, up_to = _EDGES[bucket], _EDGES[bucket + 1]
                waits.counts[bucket] += 1
                waits.microseconds += waited

    def _begin(self, pair: tuple[str, str]) -> Counts:
        return self.handlers.setdefault(pair if len(self.handlers) < PAIRS else (OTHERS, OTHERS), Counts())

    def totals(self) -> dict[str, Totals]:
        """The counts by queue, as they stand."""
        ends: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0, 0])
        for (queue, _), counts in self.handlers.copy().items():
            ends[queue] = [a + b for a, b in zip(ends[queue], counts.ends, strict=False)]
        waits: defaultdict[str, dict[int, list[int]]] = defaultdict(dict)
        for (queue, priority), waited in self.waits.copy().items():
            waits[queue][priority] = waited.counts[:]
        return {
            queue: Totals(succeeded=counts[SUCCEEDED], failed=counts[FAILED], dead=counts[DEAD], waits=waits[queue])
            for queue, counts in ends.items()
        }


__all__ = [
    *("BOUNDS", "ENDS", "OTHERS", "SUCCEEDED", "FAILED", "DEAD", "DEFERRED", "HANDED_BACK", "LOST"),
    *("Counts", "Meter", "Waited"),
]
