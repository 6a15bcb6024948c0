"""The worker's part in schedules: it declares those of its app, and decides ticks that are due.

Every worker and server may decide every tick, for a tick is decided by whoever writes it first. So that they do not all
try, the one that has the right to maintenance sleeps until the next tick; the others look now and then for ticks that
are late, because it has died.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from threading import Event
from typing import TYPE_CHECKING

from taskmq._scheduler import Looked, decide_due, declare, mark_created_on_import
from taskmq._utils.clock import monotonic
from taskmq.errors import ConfigError
from taskmq.transport.base import Store, WorkerInfo
from taskmq.worker.backoff import FAILURES, Outage, Trouble

if TYPE_CHECKING:
    from taskmq.policy.schedule import Definition

LOOK = 1.0
"""Seconds between two looks of who has the right: somebody may have made a schedule that is due sooner."""
OTHERS_LOOK = 5.0
LATE = 2_000_000
"""Microseconds after which a tick is everybody's."""
MIGRATED = 60.0
"""Seconds between two looks at a database that has no table for schedules yet, where nobody has declared any."""


class Looks:
    """When one of those who decide ticks looks for them. ``mine`` says whether it has the right to maintenance.

    ``some``: whether its last look found that there will be ticks.
    """

    def __init__(self, store: Store, mine: Callable[[], bool]) -> None:
        self._store = store
        self._mine = mine
        self.some = False
        self._looked = float("-inf")

    def look(self) -> Looked:
        """Decide a batch of what is due, if it is time to look."""
        mine = self._mine()
        if not mine and monotonic() - self._looked < OTHERS_LOOK:
            return Looked(more=False, fired=0, pause=None)
        looked = decide_due(self._store, 0 if mine else LATE)
        if not looked.more:
            self._looked = monotonic()
        self.some = looked.more or looked.pause is not None
        return looked


class Ticks:
    """Decides ticks in a thread of its own."""

    def __init__(
        self,
        store: Store,
        declared: Mapping[str, Definition],
        row: Callable[[], WorkerInfo],
        lease: int,
        mine: Callable[[], bool],
        trouble: Trouble,
    ) -> None:
        self._store = store
        self._declared = declared
        self._is_declared = False
        self._row = row
        self._lease = lease
        self._looks = Looks(store, mine)
        self._stopped = Event()
        self._outage = Outage("schedules: the store", LOOK, OTHERS_LOOK, trouble)
        self._missing = Outage("the table of schedules", OTHERS_LOOK, OTHERS_LOOK)

    def stop(self) -> None:
        """Let ``run`` return after the look under way."""
        self._stopped.set()

    def run(self) -> None:
        """Serve until stopped."""
        pause = 0.0
        while not self._stopped.wait(pause):
            try:
                if not self._is_declared:
                    self._declare()
                looked = self._looks.look()
                pause = 0.0 if looked.more else LOOK
                if looked.pause is not None:
                    pause = min(pause, max(0.0, looked.pause / 1e6))
                self._outage.over()
                self._missing.over()
            except FAILURES as error:
                pause = self._pause_after(error)

    def _pause_after(self, error: Exception) -> float:
        """The store fails as a whole, or it lacks the table of schedules, which only matters to those who have some."""
        if isinstance(error, ConfigError):
            with suppress(*FAILURES):
                self._store.heartbeat(self._row(), self._lease)
                return self._missing.failed(error) if self._declared and not self._is_declared else MIGRATED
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


__all__ = ["Looks", "Ticks"]
