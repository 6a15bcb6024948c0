"""Store the schedules that a worker's app declares, and process their due ticks.

Any worker or server may process any tick, and the first write wins. To avoid contention, only the holder of the
maintenance lease sleeps until the next tick. The others poll occasionally for overdue ticks, in case the holder has
died.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from threading import Event
from typing import TYPE_CHECKING

from taskmq._scheduler import PollResult, decide_due, declare, mark_created_on_import
from taskmq._utils.clock import monotonic
from taskmq.errors import ConfigError
from taskmq.transport.base import Store, WorkerInfo
from taskmq.worker.backoff import FAILURES, Outage, SharedFailures

if TYPE_CHECKING:
    from taskmq.policy.schedule import Definition

POLL_INTERVAL = 1.0
"""Seconds between the lease holder's polls, which find new schedules that are due sooner."""
STANDBY_POLL_INTERVAL = 5.0
TAKEOVER_DELAY = 2_000_000
"""Microseconds after which any worker may process an overdue tick."""
MIGRATION_POLL_INTERVAL = 60.0
"""Seconds between polls of a database that has no schedule table yet, if the app declares no schedules."""


class SchedulePoller:
    """A poller for due ticks. ``mine`` returns whether this process holds the maintenance lease.

    ``some`` says whether the last poll found that there will be more ticks.
    """

    def __init__(self, store: Store, mine: Callable[[], bool]) -> None:
        self._store = store
        self._mine = mine
        self.some = False
        self._last_poll = float("-inf")

    def poll(self) -> PollResult:
        """Process a batch of due ticks, if it is time to poll."""
        mine = self._mine()
        if not mine and monotonic() - self._last_poll < STANDBY_POLL_INTERVAL:
            return PollResult(more=False, fired=0, pause=None)
        result = decide_due(self._store, 0 if mine else TAKEOVER_DELAY)
        if not result.more:
            self._last_poll = monotonic()
        self.some = result.more or result.pause is not None
        return result


class SchedulerThread:
    """The thread that processes a worker's schedule ticks."""

    def __init__(
        self,
        store: Store,
        declared: Mapping[str, Definition],
        row: Callable[[], WorkerInfo],
        lease: int,
        mine: Callable[[], bool],
        shared_failures: SharedFailures,
    ) -> None:
        self._store = store
        self._declared = declared
        self._is_declared = False
        self._row = row
        self._lease = lease
        self._poller = SchedulePoller(store, mine)
        self._stopped = Event()
        self._outage = Outage("schedules: the store", POLL_INTERVAL, STANDBY_POLL_INTERVAL, shared_failures)
        self._missing = Outage("the table of schedules", STANDBY_POLL_INTERVAL, STANDBY_POLL_INTERVAL)

    def stop(self) -> None:
        """Make ``run`` return after the current poll."""
        self._stopped.set()

    def run(self) -> None:
        """Process ticks until stopped."""
        pause = 0.0
        while not self._stopped.wait(pause):
            try:
                if not self._is_declared:
                    self._declare()
                result = self._poller.poll()
                pause = 0.0 if result.more else POLL_INTERVAL
                if result.pause is not None:
                    pause = min(pause, max(0.0, result.pause / 1e6))
                self._outage.over()
                self._missing.over()
            except FAILURES as error:
                pause = self._pause_after(error)

    def _pause_after(self, error: Exception) -> float:
        """Return the delay after an error. A missing schedule table is reported only if the app declares schedules."""
        if isinstance(error, ConfigError):
            with suppress(*FAILURES):
                self._store.heartbeat(self._row(), self._lease)
                return (
                    self._missing.failed(error) if self._declared and not self._is_declared else MIGRATION_POLL_INTERVAL
                )
        return self._outage.failed(error)

    def _declare(self) -> None:
        """Register the worker, then its schedules: a declared schedule only runs while its worker is registered."""
        row = self._row()
        if row.schedules:
            self._store.heartbeat(row, self._lease)
            mark_created_on_import(self._store, row.schedules.keys() - self._declared.keys())
        if self._declared:
            declare(self._store, self._declared)
        self._is_declared = True
