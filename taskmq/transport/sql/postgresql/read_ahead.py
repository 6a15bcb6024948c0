"""A cache of the heads that were prefetched with the queue lock, for the claim that follows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from taskmq.policy.order import Key
from taskmq.transport.sql.rows import PartitionRow, QueueRow


class ReadAhead:
    """The first ``look`` keys of some ready lists and partitions of some queues, valid until they change.

    Lookups return None on a cache miss.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Invalidate everything, after a ready list has changed."""
        self._on_reader = 0
        self._lines: dict[int, list[Key]] = {}
        self._partitions: dict[int, list[tuple[Any, ...]]] = {}

    def forget_partitions(self) -> None:
        """Invalidate the partitions, after one has changed."""
        self._partitions = {}

    def take(
        self,
        queues: Sequence[QueueRow],
        lines: Sequence[tuple[Any, ...]],
        partitions: Sequence[tuple[Any, ...]],
        look: int,
    ) -> None:
        """Store the prefetched rows of these queues: (lane, key …) and (queue_id, partition …).

        Rows of a queue that another session created during the read are ignored.
        """
        self._on_reader = look
        self._lines = {-row[0]: [] for queue in queues for row in msgspec.json.decode(queue.handlers)}
        for lane, s1, s2, seq, handler in lines:
            if lane in self._lines:
                self._lines[lane].append((s1, s2, seq, handler))
        self._partitions = {queue.queue_id: [] for queue in queues}
        for queue_id, *partition in partitions:
            if queue_id in self._partitions:
                self._partitions[queue_id].append(tuple(partition))

    def line(self, lane: int, offset: int, limit: int) -> list[Key] | None:
        """Return keys of a ready list, if they are cached."""
        keys = self._lines.get(lane)
        return None if keys is None or not self._knows(len(keys), offset, limit) else keys[offset : offset + limit]

    def partitions_in_turn(self, queue_id: int, offset: int, limit: int) -> list[PartitionRow] | None:
        """Return new row objects for a queue's partitions, if they are cached."""
        partitions = self._partitions.get(queue_id)
        if partitions is None or not self._knows(len(partitions), offset, limit):
            return None
        return [PartitionRow(*row) for row in partitions[offset : offset + limit]]

    def _knows(self, known: int, offset: int, limit: int) -> bool:
        return known < self._on_reader or offset + limit <= known
