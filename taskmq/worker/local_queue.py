"""The queue between the thread that talks to the store (*fetch*) and the threads that run handlers.

Going out, jobs lie in ten deques, one a priority; a handler thread takes the first of the highest that is not empty.
Coming back, ended jobs lie in one deque of outcomes. There is no lock around any of this: ``append``, ``popleft`` and
``pop`` of a deque are atomic, so *whoever pops a job owns it*, and that is the whole rule. A handler thread pops
from the left to run it, the fetch thread pops from the right to hand it back.

Threads that have nothing to do *park*: each has a lock of its own, which it holds and tries to take once more. To
wake it, somebody takes that lock out of ``_parked`` and releases it. So each release belongs to exactly one park,
and no thread is woken for nothing. Why no wake-up is lost:

* The handler thread looks for a job, *then* enters its lock in ``_parked``, *then looks again*, and only then blocks.
* The fetch thread appends the job first and looks into ``_parked`` afterwards.

Whatever the interleaving, either the fetch thread sees the lock or the handler thread sees the job. If the second look
finds a job and the lock has already been taken out of ``_parked``, its release is on its way; the thread must wait for
it, or the next park would end at once (a stale release).

The fetch thread sleeps on one lock used as a binary semaphore, and says in ``_need`` how many outcomes are worth waking
up for: it writes ``_need``, *then* counts; the handler thread appends, *then* reads ``_need``. Again one of them sees
the other. The one who wakes it sets ``_need`` out of reach first, so that the others do not release what is released.

Rejected: ``queue.Queue`` and ``SimpleQueue`` (no priorities; the first costs 0.9 µs a task), a Condition (every wake
goes through two locks, and threads wake for nothing), ``concurrent.futures`` (28 % of the throughput).
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from threading import Lock

from taskmq._utils.validation import MAX_PRIORITY
from taskmq.outcome import Ack, Outcome, blocked_by
from taskmq.worker.auto_reset_event import AutoResetEvent
from taskmq.worker.jobs import Job, Wakeable

OUT_OF_REACH = sys.maxsize
"""A number of outcomes that never come together: sleep whatever comes."""


class LocalQueue:
    """Jobs out, outcomes back. ``running[i]`` is what handler thread ``i`` runs now, or None."""

    def __init__(self, handlers: int) -> None:
        self.places = handlers
        """How many jobs could run at once now; a pool whose processes come and go changes it."""
        self.running: list[Job | None] = [None] * handlers
        self.outcomes: deque[Job] = deque()
        self.marks: deque[Job] = deque()
        """Jobs on their last attempt, about to start: the store must know before they do."""
        self.cleared: deque[Job] = deque()
        """Marked jobs that no thread is waiting for; they go before all others."""
        self.closed = False
        self._by_priority: tuple[deque[Job], ...] = tuple(deque() for _ in range(MAX_PRIORITY + 1))
        self._bands = self._by_priority[::-1]
        self._used: tuple[deque[Job], ...] = ()
        """The bands that have ever had a job, highest first: most programs use one or two of the ten."""
        self._priorities: set[int] = set()
        self._parked: deque[Wakeable] = deque()
        self.stopped: dict[Flow, Job] = {}
        """Partitions that a handler has blocked, with the job that did, until the store knows."""
        self._need = OUT_OF_REACH
        self._eager = False
        self._event = AutoResetEvent()

    # ── the fetch thread puts ──

    def put(self, jobs: list[Job], wake: int) -> None:
        """Offer jobs, in order, and wake ``wake`` threads."""
        bands, priorities = self._by_priority, self._priorities
        for job in jobs:
            if job.band not in priorities:
                priorities.add(job.band)
                self._used = tuple(bands[priority] for priority in sorted(priorities, reverse=True))
            bands[job.band].append(job)
        self._refuse_stopped()
        self._release(wake)

    def wake_parked(self) -> None:
        """Wake as many threads as there are jobs to take."""
        self._release(self.offered())

    def _release(self, count: int) -> None:
        parked = self._parked
        with suppress(IndexError):
            for _ in range(count):
                parked.pop().release()  # the one that parked last is the warmest

    # ── handler threads take and return ──

    def take(self, own: Lock) -> Job | None:
        """The next job; blocks until there is one. None when the queue is closed.

        ``own`` is the calling thread's lock, which it holds at entry and at exit.
        """
        while not self.closed:
            job = self.look()
            if job is not None:
                return job
            self._parked.append(own)
            job = self.look()
            if job is None and not self.closed:
                if self._eager and self.outcomes:
                    self.wake()
                own.acquire()
                continue
            try:
                self._parked.remove(own)
            except ValueError:
                own.acquire()  # already taken out to be released: that release is ours
            if job is not None:
                return job
        return None

    def park(self, sleeper: Wakeable) -> bool:
        """Have ``sleeper`` released once there is a job, for a pool that must not block.

        False: there is one already, and nobody will be released for it. What is parked in a closed queue stays so.
        """
        self._parked.append(sleeper)
        if not self.waiting():
            if self._eager and self.outcomes:
                self.wake()
            return True
        try:
            self._parked.remove(sleeper)
        except ValueError:
            return True  # it is being released
        return False

    def put_back(self, jobs: list[Job]) -> None:
        """Offer again, in this order and before all others of their bands, what was taken and has not been started."""
        for job in reversed(jobs):
            self._by_priority[job.band].appendleft(job)
        self._refuse_stopped()
        self._release(len(jobs))

    def look(self) -> Job | None:
        """The next job, if there is one."""
        if self.cleared:
            return self.cleared.popleft()
        for band in self._used:
            if band:
                try:
                    return band.popleft()
                except IndexError:  # another thread was faster
                    continue
        return None

    def waiting(self) -> bool:
        """Whether a job could be taken now."""
        return bool(self.cleared) or any(self._bands)

    def offered(self) -> int:
        """How many jobs could be taken now."""
        return len(self.cleared) + sum(map(len, self._bands))

    def done(self, job: Job, outcome: Outcome) -> None:
        """Return a finished job. A job that a shutdown has already given back keeps the outcome it got then."""
        if job.given_up:
            return
        job.outcome = outcome
        if type(outcome) is not Ack:
            self._stop_partition(job, outcome)
        outcomes = self.outcomes
        outcomes.append(job)
        if len(outcomes) >= self._need:
            self.wake()

    def _stop_partition(self, job: Job, outcome: Outcome) -> None:
        """If the handler asks for it: nothing else of its partition starts here from now on."""
        if blocked_by(outcome, job.delivery.partition):
            self.stopped[_flow(job)] = job
            self._refuse_stopped()

    def _refuse_stopped(self) -> None:
        """What waits here of a blocked partition is not started any more.

        A job is offered first and looked for here afterwards; a partition is entered in ``stopped`` first and its jobs
        are looked for afterwards: whatever the interleaving, one of them sees the other.
        """
        if self.stopped:
            for band in self._bands:
                for job in tuple(band):
                    if _flow(job) in self.stopped:
                        job.refuse()

    def ask_mark(self, job: Job, own: Lock) -> None:
        """Have a last attempt marked in the store, and wait for it; the job is then cleared, or not startable any more.

        The thread waits instead of running something else meanwhile: a job that is marked and not running would be
        blamed for a crash it had no part in.
        """
        self.send_mark(job, own)
        own.acquire()

    def send_mark(self, job: Job, sleeper: Wakeable) -> None:
        """The same for a pool that must not block: ``sleeper`` is released when the answer is known."""
        job.gate = sleeper
        self.marks.append(job)
        self.wake()

    def let_go(self, job: Job) -> None:
        """The answer to ``ask_mark`` is known: start or refuse it now."""
        gate, job.gate = job.gate, None  # a gate may hold its job, and the collector does not look into jobs
        if gate is None:
            self.cleared.append(job)
        else:
            gate.release()

    def close(self) -> None:
        """No job starts any more; parked threads return."""
        self.closed = True
        self._release(len(self.running))

    # ── the fetch thread takes back ──

    def oldest(self) -> list[float | None]:
        """When the first job of each band was claimed, highest priority first."""
        return [_claimed(band) for band in self._bands]

    def oldest_held(self) -> float | None:
        """When the job that is held longest was claimed."""
        return min((time for time in self.oldest() if time is not None), default=None)

    def take_back(self, first_band: int = 0) -> list[Job]:
        """Take back what is held from this band (0: the highest) downwards, last first: so it goes back in order."""
        return [job for band in reversed(self._bands[first_band:]) for job in _from_the_right(band)]

    def take_back_all(self) -> list[Job]:
        """Take back everything nobody has started, last first."""
        return [*self.take_back(), *_from_the_right(self.cleared)]

    def forget_stopped(self, jobs: list[Job]) -> None:
        """The store has the outcomes of these jobs: from here on it holds back what they have blocked."""
        for job in jobs:
            if self.stopped.get(_flow(job)) is job:
                del self.stopped[_flow(job)]

    def take_back_stopped(self) -> list[Job]:
        """Take back what waits here of partitions that a handler has blocked, last first."""
        back = []
        for band in reversed(self._bands):
            for job in reversed(tuple(band)):
                if _flow(job) in self.stopped:
                    with suppress(ValueError):  # a thread was faster, and hands it back itself
                        band.remove(job)
                        back.append(job)
        return back

    # ── the fetch thread sleeps ──

    def sleep(self, need: int, timeout: float | None, *, eager: bool = False) -> bool:
        """Sleep until ``need`` outcomes lie here or somebody calls ``wake``; False when the time (seconds) is over.

        ``eager``: a thread that has nothing to do is a reason to wake up, too, if there is any outcome at all.
        """
        self._need = need
        self._eager = eager
        outcomes = self.outcomes
        woken = len(outcomes) >= need or (eager and bool(outcomes) and bool(self._parked) and not self.waiting())
        if not woken:
            woken = self._event.wait(timeout)
        self._need = OUT_OF_REACH
        self._eager = False
        return woken

    def wake(self) -> None:
        """Wake the fetch thread, or let its next sleep end at once."""
        self._need = OUT_OF_REACH
        self._event.ring()


Flow = tuple[str, str | None]
"""A partition: its queue and its code."""


def _flow(job: Job) -> Flow:
    return job.delivery.queue, job.delivery.partition


def _claimed(line: deque[Job]) -> float | None:
    try:
        return line[0].claimed
    except IndexError:
        return None


def _from_the_right(line: deque[Job]) -> Iterator[Job]:
    try:
        while True:
            yield line.pop()
    except IndexError:
        return


__all__ = ["OUT_OF_REACH", "LocalQueue"]
