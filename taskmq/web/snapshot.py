"""The store as it stands: one look for all viewers, every two seconds and for a twentieth of the time at most."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import call
from typing import Generic, TypeVar

from taskmq._utils.validation import covers
from taskmq.errors import TaskMQError
from taskmq.transport.base import PartitionInfo, QueueStats, Store, WorkerInfo

T = TypeVar("T")
OFTEN = 2.0
BADGE, BADGE_QUEUES = 50, 20
"""Most partitions, and queues, that are read for the badge."""
SHARE = 20
"""A look may cost one of so many parts of the time."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Queues and workers at one moment of the store's clock."""

    at: int
    queues: Sequence[QueueStats]
    workers: Sequence[WorkerInfo]
    by_name: dict[str, QueueStats] = field(default_factory=dict)

    @classmethod
    def read(cls, store: Store) -> Snapshot:
        """Ask a store."""
        queues, workers = store.stats(), store.workers()
        return cls(store.now(), queues, workers, {queue.name: queue for queue in queues})

    def serving(self, queue: str) -> list[WorkerInfo]:
        """The workers that subscribe to a queue."""
        return [worker for worker in self.workers if covers(worker.queues, queue)]


class Shared(Generic[T]):
    """A value that is read anew at most every ``often`` seconds, by one thread at a time.

    Who comes while another one reads gets the value before. When reading fails, ``error`` says why and the last value
    stays. ``within`` runs the reading and may give up on it; a value that comes late is still kept.
    """

    def __init__(
        self, read: Callable[[], T], often: float = OFTEN, within: Callable[[Callable[[], None]], None] = call
    ) -> None:
        self._within = within
        self._read = read
        self._often = often
        self._reading = threading.Lock()
        self._value: T | None = None
        self._next = 0.0
        self.error: TaskMQError | None = None

    def get(self) -> T | None:
        """The value; None if it could never be read."""
        if time.monotonic() >= self._next:
            try:
                self._within(self._renew_once)
            except TaskMQError as error:
                self.error = error
        return self._value

    def _renew_once(self) -> None:
        if self._reading.acquire(blocking=self._value is None):
            try:
                if time.monotonic() >= self._next:
                    self._renew()
            finally:
                self._reading.release()

    def _renew(self) -> None:
        began = time.monotonic()
        try:
            self._value, self.error = self._read(), None
        except TaskMQError as error:
            self.error = error
        now = time.monotonic()
        # Waiting for a timeout is no work of the store's: 20 times that would hide its return for minutes.
        share = SHARE if self.error is None else 1
        self._next = now + max(self._often, share * (now - began))

    def forget(self) -> None:
        """Read anew when it is next asked for: something has been changed."""
        self._next = 0.0


def stopped(store: Store, snapshot: Snapshot | None) -> str:
    """How many partitions have a dead head, as a badge: ``3``, ``50+`` if not all were read, empty for none."""
    names = [queue.name for queue in (snapshot.queues if snapshot else ()) if queue.partitions]
    found: list[PartitionInfo] = []
    for name in names[:BADGE_QUEUES]:
        if len(found) < BADGE:
            found += store.partitions(name, stopped=True, limit=BADGE - len(found))
    stuck = sum(one.held_by is not None for one in found)
    more = len(found) >= BADGE or len(names) > BADGE_QUEUES
    return f"{stuck}{'+' if more else ''}" if stuck else ""
