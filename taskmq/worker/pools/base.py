"""What the worker needs of a pool."""

from __future__ import annotations

from collections.abc import Callable
from threading import Lock
from typing import TYPE_CHECKING, Protocol

from taskmq.outcome import Dead
from taskmq.worker.attempt import Stop
from taskmq.worker.jobs import Job
from taskmq.worker.local_queue import LocalQueue

if TYPE_CHECKING:
    from taskmq._handlers.hooks import Rest
    from taskmq.worker.executor import Executor
    from taskmq.worker.threads import Services


class FetchLoop(Protocol):
    """What pools use of the fetch loop: who has its ``turn`` may ``step`` it until it is ``over``."""

    over: bool
    turn: Lock

    def step(self, ready: Callable[[], bool]) -> None: ...


class Pool:
    """Runs the jobs of the queue and returns them to it with their outcomes.

    The methods below are right for handlers that run in this process; a pool whose handlers do not overrides them.
    """

    def __init__(self, queue: LocalQueue, executor: Executor) -> None:
        self._queue = queue
        self._executor = executor

    def start(self, services: Services, fetch: FetchLoop, ended: Callable[[], None]) -> None:
        """Start its threads, if it has any, as services of the worker.

        One that turns the fetch loop in place of the fetch thread calls ``ended`` if the loop ends in its hands.
        """
        raise NotImplementedError

    def serve(self, fetch: FetchLoop) -> None:
        """Keep the fetch loop turning until it is over. Runs on the fetch thread."""
        with fetch.turn:
            while not fetch.over:
                fetch.step(_never_ready)

    # ── while it runs ──

    def cancel(self, job: Job, stop: Stop = Stop.CANCEL) -> None:
        """Ask a running job to stop, once: operators want it, its lease is lost, or grace is over. From any thread."""
        self._executor.cancel(job.delivery, stop)

    def overdue(self, now: float) -> None:
        """Tell handlers that nothing can stop that their timeout is over at ``now``. From the heartbeat thread."""
        self._executor.overdue(now)

    # ── the end ──

    def withdraw(self) -> None:
        """The queue is closed: return what has been taken from it and not been started, unasked, last first."""

    def abandon(self) -> None:
        """Grace is over and what runs now will be given back: end by force what can be ended."""

    def report_abandoned(self, jobs: list[Job], run: Callable[[Rest], object]) -> None:
        """Call the ``dead`` hooks of the abandoned jobs that will not run again. ``run`` runs async hooks."""
        for job in jobs:
            if isinstance(job.outcome, Dead):
                self._executor.report_abandoned(job.delivery, job.outcome, run)

    def stop(self) -> None:
        """Nothing runs any more, or nobody cares: end what the pool has started."""


def _never_ready() -> bool:
    return False


__all__ = ["FetchLoop", "Pool"]
