"""The thread that calls the ``aborted`` hooks for tasks that the store has finished without a handler.

Every worker with such a hook polls its own queues. A named lease for each queue lets one worker report at a time. A
task is marked as reported after its hooks have returned, so a crash repeats the call and never loses it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from threading import Event

from taskmq._utils.django_connections import close_django_connections
from taskmq.errors import ConfigError
from taskmq.state import TaskInfo
from taskmq.transport.aborted import ReportsAborted
from taskmq.transport.base import Store
from taskmq.transport.markers import supports
from taskmq.transport.named_leases import lease_name
from taskmq.worker.core.backoff import FAILURES, Outage, SharedFailures
from taskmq.worker.core.idle import IdleTimer

POLL_INTERVAL = 1.0
BATCH_SIZE = 20
LEASE = 60_000_000
"""The time for one batch of hook calls, in microseconds. After that, another worker may repeat them."""


def require_support(store: Store) -> None:
    """Raise ConfigError if the store cannot report aborted tasks."""
    if not supports(store, ReportsAborted):
        raise ConfigError(
            f'the store {store.name} cannot call the hook "aborted": remove the hook, or use SQLite, PostgreSQL, MySQL '
            "or Redis directly"
        )


class AbortedReporter:
    """Polls the store for aborted tasks of ``queues`` and passes each to ``report``."""

    def __init__(
        self, store: Store, owner: str, queues: Callable[[], Sequence[str]], report: Callable[[TaskInfo], object]
    ) -> None:
        self._store = store
        self._owner = owner
        self._queues = queues
        self._report = report
        self._stopped = Event()

    def stop(self) -> None:
        """Make ``run`` return after the current batch."""
        self._stopped.set()

    def run(self, failures: SharedFailures, idle: IdleTimer) -> None:
        """Report aborted tasks until stopped."""
        outage = Outage("aborted hooks: the store", POLL_INTERVAL, POLL_INTERVAL, failures)
        pause = 0.0
        while not idle.wait(self._stopped, pause):
            try:
                pause = 0.0 if self.report_some() else POLL_INTERVAL
                outage.record_success()
            except FAILURES as error:
                pause = outage.failed(error)

    def report_some(self) -> int:
        """Report one batch for each queue that has aborted tasks, and return the number of tasks."""
        assert supports(self._store, ReportsAborted)
        count = 0
        for queue in sorted({task.queue for task in self._store.aborted(self._queues(), BATCH_SIZE)}):
            lock = lease_name("aborted", queue)
            if not self._store.lock(lock, self._owner, LEASE):
                continue
            try:
                tasks = self._store.aborted([queue], BATCH_SIZE)  # another worker may have reported some by now
                for task in tasks:
                    self._report(task)
                self._store.mark_reported([task.id for task in tasks])
                count += len(tasks)
            finally:
                close_django_connections()
                self._store.unlock(lock, self._owner)
        return count
