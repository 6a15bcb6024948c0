"""Collect outcomes in order, keep them until the store has confirmed them, and count them.

Only the fetch loop calls this module. ``ledger`` holds every job from its claim until its settle is confirmed. The
heartbeat reads it from another thread, which is safe because copying a set is atomic.

When a handler blocks its whole partition, the worker's other jobs of that partition are handed back in the same settle.
"""

from __future__ import annotations

import logging
from itertools import groupby
from operator import attrgetter

from taskmq.outcome import Ack, Dead, Defer, DeferLimit, Leave, Rerun, Retry, Yield
from taskmq.worker.claiming.batcher import Batcher
from taskmq.worker.claiming.isolation import Isolation
from taskmq.worker.core.counters import DEAD, DEFERRED, FAILED, HANDED_BACK, LOST, SUCCEEDED, AttemptCounters
from taskmq.worker.core.failure import after_shutdown
from taskmq.worker.core.jobs import YIELD, Job
from taskmq.worker.core.local_queue import LocalQueue
from taskmq.worker.core.prefetch import MAX_GAP, NON_BLOCKING_RUN_TIME, smooth
from taskmq.worker.core.stats import Stats
from taskmq.worker.core.unhandled import UnhandledTasks

log = logging.getLogger("taskmq.worker")

_NEED_CHECK = frozenset({Leave, Rerun, DeferLimit})
"""The outcomes that ``_check_outcome`` may replace before they are settled."""


class OutcomeBuffer:
    """The outcomes that are waiting to be settled.

    * ``pending``: Jobs whose outcome the store has not confirmed, in order.
    * ``run_time``: The average duration of recent runs in seconds, or None before the first.
    * ``gap``: The average seconds between recent outcomes, or None before the second.
    * ``short_run_share``: The share of recent runs that were too short to have blocked on anything.
    * ``unhandled``: The tasks that this worker leaves to others.
    * ``batcher``: The tasks of batch handlers, whose outcomes come from the calls that they share.
    * ``isolation``: The tasks that must run alone.
    * ``meter``: The outcome counters.
    * ``store_reruns``, ``store_pauses_limits``: Whether the store supports the outcomes ``Rerun`` and ``DeferLimit``.
    """

    def __init__(self, queue: LocalQueue, stats: Stats, unhandled: UnhandledTasks, batcher: Batcher) -> None:
        self.batcher = batcher
        self.isolation = Isolation()
        self.unhandled = unhandled
        self.meter = AttemptCounters()
        self.ledger: set[Job] = set()
        self.pending: list[Job] = []
        self.run_time: float | None = None
        self.gap: float | None = None
        self.short_run_share: float | None = None
        self._last_end = 0.0
        self._queue = queue
        self._stats = stats
        self.store_reruns = self.store_pauses_limits = True

    @property
    def in_flight(self) -> int:
        """The number of jobs that are held or running, excluding those that only wait to be settled.

        A batch counts as one job, and tasks that wait for their batch to fill as none.
        """
        count, batcher = len(self.ledger) - len(self.pending), self.batcher
        return count - batcher.task_count + batcher.batches if batcher.task_count else count

    def collect(self) -> int:
        """Collect the outcomes from the handler threads and return how many handlers have finished."""
        outcomes = self._queue.outcomes
        count = len(outcomes)
        if not count:
            return 0
        jobs = [outcomes.popleft() for _ in range(count)]
        for job in self._tasks_of(jobs) if self.batcher.task_count else jobs:
            if job.given_up:
                continue  # handed back while still running, so discard the late result
            if job.lost and not job.started:
                self.ledger.discard(job)
                self._stats.lost += 1
                self.meter.count_ended([job], LOST)
            else:
                if type(job.outcome) in _NEED_CHECK:
                    self._check_outcome(job)
                self.pending.append(job)
        if self._queue.stopped:
            self.give_back(self._queue.take_back_stopped())
        return self._update_averages(jobs)

    def _tasks_of(self, jobs: list[Job]) -> list[Job]:
        """Replace the calls of batches by the tasks that they have decided, and count those as started instead."""
        tasks = self.batcher.finished(jobs)
        self._stats.started += len([task for task in tasks if task.started]) - len([job for job in jobs if job.started])
        return tasks

    def _check_outcome(self, job: Job) -> None:
        """Handle an outcome that replaces the task's body or pauses its limit key."""
        if type(job.outcome) is Leave:
            self.unhandled.add(job)
        elif type(job.outcome) is DeferLimit:
            if not self.store_pauses_limits:
                log.warning("task %s waits alone: this store cannot pause a limit key", job.delivery.id)
                job.outcome = Defer(job.outcome.delay, partition=job.outcome.partition)
            elif job.delivery.limit_key is None:
                log.warning("task %s raised Defer(limit=True) but has no limit, so only it waits", job.delivery.id)
        elif not self.store_reruns:
            job.outcome = Dead("arguments", "this store cannot change a task in a retry: enqueue a new task instead")

    def _update_averages(self, jobs: list[Job]) -> int:
        """Update the averages of run time and of the gap between outcomes. Return the number of jobs that ran."""
        ran = [job.ended - (job.mark_sent or job.started) for job in jobs if job.started]
        if not ran:
            return 0
        count = len(ran)
        self.run_time = smooth(self.run_time, sum(ran) / count, count)
        self.short_run_share = smooth(
            self.short_run_share, len([time for time in ran if time < NON_BLOCKING_RUN_TIME]) / count, count
        )
        end = max(jobs[-1].ended, self._last_end)
        if self._last_end:
            self.gap = smooth(self.gap, min((end - self._last_end) / count, MAX_GAP), count)
        self._last_end = end
        self._stats.started += count
        return count

    def give_back(self, jobs: list[Job]) -> None:
        """Hand back unstarted jobs, in the given order."""
        for job in jobs:
            job.outcome = YIELD
        self.pending += self.batcher.finished(jobs) if self.batcher.task_count else jobs

    def give_up(self, jobs: list[Job]) -> None:
        """Hand back jobs that are still running. Their handlers' later results are discarded."""
        for job in jobs:
            job.given_up = True
            job.outcome = after_shutdown(job.delivery)
        self.batcher.abandon()
        self.pending += jobs

    def mark_unconfirmed(self) -> None:
        """Record that the settle of all pending jobs was sent but got no response."""
        for job in self.pending:
            job.settle_unconfirmed = True

    def drop_first(self) -> None:
        """Give up storing the outcome of the first pending job. Its lease expires."""
        job = self.pending.pop(0)
        self.ledger.discard(job)
        self._queue.forget_stopped([job])
        self._stats.lost += 1
        self.meter.count_ended([job], LOST)

    def apply_response(self, jobs: list[Job], answers: list[bool]) -> None:
        """Process the store's response for these jobs, which are the first in ``pending``."""
        del self.pending[: len(jobs)]
        self.ledger.difference_update(jobs)
        if self._queue.stopped:
            self._queue.forget_stopped(jobs)
        if all(answers):
            self._count(jobs)
            return
        for job, settled in zip(jobs, answers, strict=True):
            # a rejected yield means that the task is already back in its queue
            if settled or isinstance(job.outcome, Yield):
                self._count([job])
            else:
                self._record_rejection(job)

    def _count(self, jobs: list[Job]) -> None:
        stats, ended = self._stats, self.meter.count_ended
        for kind, group in groupby(jobs, attrgetter("outcome.__class__")):
            batch = list(group)
            if kind is Ack:
                stats.succeeded += len(batch)
                ended(batch, SUCCEEDED)
            elif kind is Yield or kind is Leave:
                stats.handed_back += len(batch)
                ended(batch, HANDED_BACK)
            elif issubclass(kind, Defer):
                stats.deferred += len(batch)
                ended(batch, DEFERRED)
            elif kind is Retry or kind is Rerun:
                stats.retried += len(batch)
                stats.failed += len(batch)
                ended(batch, FAILED)
            elif kind is Dead:
                stats.dead += len(batch)
                stats.failed += len(batch)
                ended(batch, DEAD)

    def _record_rejection(self, job: Job) -> None:
        """Record an outcome that the store rejected because the delivery is stale. It is never sent again."""
        if job.settle_unconfirmed:
            log.info("task %s: already settled, or its lease was lost (the first response was lost)", job.delivery.id)
            return
        self._stats.lost += 1
        self.meter.count_ended([job], LOST)
        log.warning(
            "task %s (%s, epoch %d): LeaseLost: its outcome was rejected because the worker no longer holds the task",
            job.delivery.id,
            job.delivery.handler,
            job.delivery.epoch,
        )
