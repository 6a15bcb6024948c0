"""How deliveries end: outcomes are collected in order, kept until the store has answered, and counted.

Only the fetch loop calls this. ``ledger`` holds every job from its reserve until its settle is answered, whatever
state it is in; the heartbeat reads it from another thread (copying a set is one atomic step).

When a handler blocks its whole partition, what the worker holds of it goes back in the same settle.
"""

from __future__ import annotations

import logging
from itertools import groupby
from operator import attrgetter

from taskmq.outcome import Ack, Await, Dead, Defer, Leave, Retry, Yield
from taskmq.worker.counters import DEAD, DEFERRED, FAILED, HANDED_BACK, LOST, SUCCEEDED, Meter
from taskmq.worker.failure import after_shutdown
from taskmq.worker.jobs import Job
from taskmq.worker.local_queue import LocalQueue
from taskmq.worker.prefetch import BRISK, LONGEST_GAP, smooth
from taskmq.worker.stats import Stats
from taskmq.worker.unhandled import Left

log = logging.getLogger("taskmq.worker")

YIELD = Yield()


class Settling:
    """Outcomes on their way to the store.

    ``pending``   jobs with an outcome that the store has not confirmed, in order
    ``run_time``  average seconds of recent runs, None before the first
    ``gap``       average seconds between recent outcomes, None before the second
    ``brisk``     share of recent runs that were too short to have waited for anything
    ``left``      what is left to other workers
    ``meter``     how attempts ended, by queue
    """

    def __init__(self, queue: LocalQueue, stats: Stats, left: Left) -> None:
        self.left = left
        self.meter = Meter()
        self.ledger: set[Job] = set()
        self.pending: list[Job] = []
        self.run_time: float | None = None
        self.gap: float | None = None
        self.brisk: float | None = None
        self._last_end = 0.0
        self._queue = queue
        self._stats = stats

    @property
    def in_hand(self) -> int:
        """Jobs held or running: what is only waiting to be settled does not count."""
        return len(self.ledger) - len(self.pending)

    def collect(self) -> int:
        """Take the outcomes that handler threads have left; answers how many handlers have ended."""
        outcomes = self._queue.outcomes
        count = len(outcomes)
        if not count:
            return 0
        jobs = [outcomes.popleft() for _ in range(count)]
        for job in jobs:
            if job.given_up:
                continue  # given back while it was still running: the late result is nobody's any more
            if job.lost and not job.started:
                self.ledger.discard(job)
                self._stats.lost += 1
                self.meter.ended([job], LOST)
            else:
                if type(job.outcome) is Leave:
                    self.left.add(job)
                self.pending.append(job)
        if self._queue.stopped:
            self.give_back(self._queue.take_back_stopped())
        return self._learn(jobs)

    def _learn(self, jobs: list[Job]) -> int:
        """Note run times and how close together outcomes come."""
        ran = [job.ended - job.started for job in jobs if job.started]
        if not ran:
            return 0
        count = len(ran)
        self.run_time = smooth(self.run_time, sum(ran) / count, count)
        self.brisk = smooth(self.brisk, len([time for time in ran if time < BRISK]) / count, count)
        end = max(jobs[-1].ended, self._last_end)
        if self._last_end:
            self.gap = smooth(self.gap, min((end - self._last_end) / count, LONGEST_GAP), count)
        self._last_end = end
        self._stats.started += count
        return count

    def give_back(self, jobs: list[Job]) -> None:
        """Hand back jobs nobody has started, in this order."""
        for job in jobs:
            job.outcome = YIELD
        self.pending += jobs

    def give_up(self, jobs: list[Job]) -> None:
        """Give back jobs that still run; what their handlers answer later is dropped."""
        for job in jobs:
            job.given_up = True
            job.outcome = after_shutdown(job.delivery)
        self.pending += jobs

    def unanswered(self) -> None:
        """The settle of everything pending was sent, and no answer came."""
        for job in self.pending:
            job.unsure = True

    def answered(self, jobs: list[Job], answers: list[bool]) -> None:
        """The store has settled these, the first ones pending."""
        del self.pending[: len(jobs)]
        self.ledger.difference_update(jobs)
        if self._queue.stopped:
            self._queue.forget_stopped(jobs)
        if all(answers):
            self._count(jobs)
            return
        for job, settled in zip(jobs, answers, strict=True):
            if settled or isinstance(job.outcome, Yield):  # a refused yield is back in its line already
                self._count([job])
            else:
                self._refused(job)

    def _count(self, jobs: list[Job]) -> None:
        stats, ended = self._stats, self.meter.ended
        for kind, neighbours in groupby(jobs, attrgetter("outcome.__class__")):
            alike = list(neighbours)
            if kind is Ack:
                stats.succeeded += len(alike)
                ended(alike, SUCCEEDED)
            elif kind is Yield or kind is Leave:
                stats.handed_back += len(alike)
                ended(alike, HANDED_BACK)
            elif kind is Defer or kind is Await:
                stats.deferred += len(alike)
                ended(alike, DEFERRED)
            elif kind is Retry:
                stats.retried += len(alike)
                stats.failed += len(alike)
                ended(alike, FAILED)
            elif kind is Dead:
                stats.dead += len(alike)
                stats.failed += len(alike)
                ended(alike, DEAD)

    def _refused(self, job: Job) -> None:
        """The store knew this delivery no more. Never sent again."""
        if job.unsure:
            log.info("task %s: settled before, or its lease was lost (the first answer was lost)", job.delivery.id)
            return
        self._stats.lost += 1
        self.meter.ended([job], LOST)
        log.warning(
            "task %s (%s, epoch %d): LeaseLost: its outcome was refused, the task had moved on",
            job.delivery.id,
            job.delivery.handler,
            job.delivery.epoch,
        )


__all__ = ["YIELD", "Settling"]
