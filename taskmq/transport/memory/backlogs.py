"""The memory store's reads for transport/protocols/backlogs.py."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import nlargest
from itertools import islice

from taskmq.policy.order import SEQ, Key
from taskmq.transport.memory.core import MemoryCore
from taskmq.transport.memory.records import QueueRecord, TaskRecord
from taskmq.transport.protocols import backlogs
from taskmq.transport.protocols.backlogs import ActivePartition, PartitionBacklog, QueueBacklog, ReadyTask


class MemoryBacklogs(MemoryCore):
    """``ReadsBacklogs`` for the memory store."""

    def queue_backlog(self, queue: str) -> QueueBacklog:
        with self._lock:
            return backlogs.read_queue_backlog(self._backlog_reader(queue))

    def partition_backlogs(self, queue: str, codes: Sequence[str], maximum: int | None) -> list[PartitionBacklog]:
        with self._lock:
            return backlogs.read_partition_backlogs(self._backlog_reader(queue), codes, maximum)

    def recently_finished(self, queue: str, period: int, count: int) -> list[str]:
        with self._lock:
            since = self._now() - period
            times = ((task.finished_at or 0, task.id) for task in self._tasks.values() if task.queue.name == queue)
            return [task_id for finished_at, task_id in nlargest(count, times) if finished_at > since]

    def _backlog_reader(self, queue: str) -> _Reader:
        return _Reader(self._queues.get(queue) or QueueRecord(queue, self._limits), self._now())


class _Reader:
    """A ``BacklogReader`` that reads every partition."""

    def __init__(self, queue: QueueRecord, now: int) -> None:
        self._queue = queue
        self._now = now
        self.is_aging = queue.aging_us > 0

    def active_partitions(self) -> list[ActivePartition]:
        active_partitions = []
        for code, partition in self._queue.partitions.items():
            is_stopped = partition.paused or partition.held_by is not None or (partition.blocked_until or 0) > self._now
            is_lent_running = partition.lent is not None and partition.lent.location == TaskRecord.RUNNING
            if partition.stopped() or partition.live or partition.running or is_lent_running:
                running = len(partition.running) + (partition.lent is not None)
                active_partitions.append(
                    ActivePartition.of(code, running, partition.max_running, partition.rate, is_stopped=is_stopped)
                )
        return active_partitions

    def first_tasks(self, codes: Sequence[str], rank: int, count: int) -> dict[str, list[ReadyTask]]:
        partitions = filter(None, map(self._queue.partitions.get, codes))
        return {
            partition.code: self._tasks((key for key in partition.ready.walk() if not rank or key[0] >= rank), count)
            for partition in partitions
        }

    def startable_tasks(self, partitions: Sequence[ActivePartition], count: int) -> list[ReadyTask]:
        tasks = self._tasks(self._queue.unpartitioned.ready.walk(), count)
        for code, room, *_ in partitions:
            tasks += self._tasks(self._queue.partitions[code].ready.walk(), min(room, count - len(tasks)))
        return tasks

    def overdue_tasks(self, count: int) -> list[ReadyTask]:
        seqs = (seq for _, seq, code in self._queue.due.irange(maximum=(self._now + 1, -1, None)) if code is None)
        return [_ready_task(self._queue.tasks[seq]) for seq in islice(seqs, count)]

    def parked_tasks(self, count: int) -> list[ReadyTask]:
        return [_ready_task(task) for task in self._queue.tasks.values() if task.location == task.PARKED]

    def outside_ready_lists(self, codes: Sequence[str], maximum: int | None) -> list[PartitionBacklog]:
        counts: dict[str, int] = {}
        times: dict[str, int] = {}
        for task in self._queue.tasks.values():
            is_in_order = task.location == task.WAITING and task.customer is not None and not task.is_lent
            if is_in_order or task.location == task.PARKED:
                code = (task.customer or "") if is_in_order else task.lane
                counts[code] = counts.get(code, 0) + is_in_order
                times[code] = min(task.available_at, times.get(code, task.available_at))
        return [PartitionBacklog(counts.get(code, 0), times.get(code)) for code in codes]

    def _tasks(self, keys: Iterable[Key], count: int) -> list[ReadyTask]:
        return [_ready_task(self._queue.tasks[key[SEQ]]) for key in islice(keys, count)]


def _ready_task(task: TaskRecord) -> ReadyTask:
    return ReadyTask(
        task.message.priority, task.available_at, task.retry_at, task.code or None, task.customer, task.limit
    )
