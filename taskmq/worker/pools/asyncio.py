"""N coroutines on one event loop thread, and a thread for each plain function among them.

The loop takes jobs from the queue by itself, without a thread for each. At most one *runner*, an asyncio task, looks
for jobs at a time: it runs one after another as long as they do not wait for anything (``coroutine_runner.py`` tells
how), and when one waits, another runner takes over the looking. There is no runner while all places are taken or the
queue is empty; in the second case the pool is *parked* at the queue like a thread, and the next batch of jobs wakes the
loop, once. After a few milliseconds a runner lets the others on the loop have their turn.

Plain functions would block the loop and all coroutines with it, also those that return something to be awaited (an
``async def`` under an ordinary decorator): nobody knows what they do before. They run in threads of their own, started
when they are first needed; each takes a place like a coroutine, so there are never more than ``concurrency`` of both
together. A coroutine that blocks delays its neighbours, and loses no lease: the heartbeat is not on the loop.

What other threads have to say (a job was marked, a plain function has ended) lies in the ``Mailbox``, and the loop
is called once for as much as lies there.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from queue import SimpleQueue
from threading import Semaphore
from typing import TYPE_CHECKING

from taskmq._utils.clock import monotonic
from taskmq.outcome import Outcome
from taskmq.worker.executor import Executor
from taskmq.worker.jobs import Job
from taskmq.worker.local_queue import LocalQueue
from taskmq.worker.mailbox import Mailbox
from taskmq.worker.outcome_buffer import YIELD
from taskmq.worker.pools.base import FetchLoop, Pool
from taskmq.worker.pools.coroutine_runner import Drive
from taskmq.worker.pools.threads import run

if TYPE_CHECKING:
    from taskmq.worker.loop import LoopThread
    from taskmq.worker.threads import Services

log = logging.getLogger("taskmq.worker")

SLICE = 0.002
"""Seconds that jobs which never wait may have the loop for themselves."""

Found = tuple[int, Job]
"""A job and the place it has."""


class AsyncioPool(Pool):
    """Runs jobs on the worker's event loop. Everything is the loop's own but ``_mail``."""

    def __init__(self, queue: LocalQueue, executor: Executor, loop: LoopThread) -> None:
        super().__init__(queue, executor)
        self._thread = loop
        self._free = list(reversed(range(len(queue.running))))
        self._looking = False
        self._mail: Mailbox[tuple[int, Job | None]] = Mailbox(self._wake)
        """Places with the job to go on with, or with None: the place is free."""
        self._runners: set[asyncio.Task[None]] = set()  # the loop itself holds tasks weakly only

    def start(self, services: Services, fetch: FetchLoop, ended: Callable[[], None]) -> None:
        """Start the loop's thread, and have it look for jobs."""
        self._functions = _Functions(services, self._run_function)
        self._loop = self._thread()
        self._mail.ring()

    def stop(self) -> None:
        """Let the threads of plain functions go. The loop is the worker's, who stops it."""
        self._functions.stop()

    # ── from any thread ──

    def _wake(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._listen)
        except RuntimeError:  # the loop is closed
            pass

    # ── on the loop ──

    def _listen(self) -> None:
        self._mail.opened()
        self._go_on()

    def _go_on(self) -> None:
        """See to it that somebody looks for jobs, if there may be any that can start."""
        open_ = self._free and not self._mail.parked and not self._queue.closed
        if not self._looking and (self._mail.letters or open_):
            self._looking = True
            runner = self._loop.create_task(self._run())
            self._runners.add(runner)
            runner.add_done_callback(self._runners.discard)

    async def _run(self) -> None:
        """The life of a runner."""
        try:
            waiting = await self._run_short_ones()
        finally:
            self._looking = False
            self._go_on()
        if waiting is None:
            return
        place, job, drive = waiting
        self._end(place, job, await drive.rest())
        self._go_on()

    async def _run_short_ones(self) -> tuple[int, Job, Drive] | None:
        """Run jobs until none is left, or one waits for something."""
        this = asyncio.current_task()
        assert this is not None
        until = monotonic() + SLICE
        while (found := self._next()) is not None:
            place, job = found
            drive = self._begin(place, job)
            if drive is not None:
                return place, job, drive
            if this.cancelling():  # the handler's doing; who comes next must not have to suffer it
                return None
            if job.ended > until:
                await asyncio.sleep(0)
                until = monotonic() + SLICE
        return None

    def _next(self) -> Found | None:
        """The next job and its place; None when there is none or no place."""
        letters = self._mail.letters
        while letters:
            place, job = letters.popleft()
            if job is not None:
                return place, job
            self._free.append(place)
        while self._free and not self._queue.closed:
            job = self._queue.look()
            if job is not None:
                return self._free.pop(), job
            if self._mail.park(self._queue):
                return None
        return None

    def _begin(self, place: int, job: Job) -> Drive | None:
        """Start a job; the drive if it waits for something. Never raises."""
        now = monotonic()
        if not job.startable(now):  # also what the store has refused to mark
            self._end(place, job, YIELD)
            return None
        if not job.cleared:
            self._queue.send_mark(job, self._mail.gate((place, job)))
            return None
        try:
            task = self._executor.handler(job.delivery)
            if task is not None and not task.is_coroutine:
                self._functions.run(place, job)
                return None
            job.started = now
            self._queue.running[place] = job
            drive = Drive(self._executor, self._loop)
            ended = drive.begin(job.delivery)
        except BaseException as error:
            ended = self._executor.broken(job.delivery, error)
        if ended is None:
            return drive
        self._end(place, job, ended)
        return None

    def _end(self, place: int, job: Job, outcome: Outcome) -> None:
        """Return a job. Its place is free."""
        job.ended = monotonic()
        self._queue.running[place] = None
        self._queue.done(job, outcome)
        self._free.append(place)

    # ── in threads of plain functions ──

    def _run_function(self, place: int, job: Job) -> None:
        run(job, self._queue, self._executor, place)
        self._mail.put((place, None))


class _Functions:
    """Threads for plain functions, as many as ever ran at once."""

    def __init__(self, services: Services, target: Callable[[int, Job], None]) -> None:
        self._services = services
        self._target = target
        self._jobs: SimpleQueue[Found | None] = SimpleQueue()
        self._idle = Semaphore(0)
        self._count = 0

    def run(self, place: int, job: Job) -> None:
        """Run it in a thread that is idle, or in a new one; raises RuntimeError when there are no threads to be had."""
        if not self._idle.acquire(blocking=False):
            self._services.start(f"handler-{self._count}", self._serve)
            self._count += 1
        self._jobs.put((place, job))

    def stop(self) -> None:
        """Let all of them go."""
        for _ in range(self._count):
            self._jobs.put(None)

    def _serve(self) -> None:
        while (found := self._jobs.get()) is not None:
            self._target(*found)
            self._idle.release()


__all__ = ["AsyncioPool"]
