"""Read one partition's settings and state, in a time that does not grow with its backlog."""

from __future__ import annotations

from typing import Protocol

from taskmq.transport.base import Inspect, PartitionInfo
from taskmq.transport.markers import marked_by, supports


@marked_by("uncounted_partition")
class SkipsCounts(Protocol):
    """A store that would have to read a partition's tasks to count them. This protocol is private."""

    def uncounted_partition(self, queue: str, code: str) -> PartitionInfo | None:
        """Return a live partition, whose ``waiting`` is at most 1."""


def read_partition(store: Inspect, queue: str, code: str) -> PartitionInfo | None:
    """Return a live partition, or None. Its ``waiting`` says only whether any task waits."""
    if supports(store, SkipsCounts):
        return store.uncounted_partition(queue, code)
    return next(iter(store.partitions(queue, [code], limit=1)), None)
