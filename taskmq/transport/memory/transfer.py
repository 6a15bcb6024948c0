"""Moving tasks from the memory store to another store.

These are the operations of the source store. ``transport/protocols/transfer.py`` describes the protocol.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from taskmq._utils.durations import Moment
from taskmq.message import Message, Origin
from taskmq.transport.memory.inspect import MemoryInspect
from taskmq.transport.memory.records import TaskRecord
from taskmq.transport.protocols.transfer import BATCH, MOVED, MOVED_ERROR, key_fields


class MemoryTransfer(MemoryInspect):
    """``SupportsTransfer`` over the records of the memory store."""

    def waiting(self, queues: Sequence[str], batch: int = BATCH) -> Iterator[Sequence[Message]]:
        with self._lock:
            now = self._now()
            tasks = sorted(
                (task for task in self._tasks.values() if task.queue.name in queues and self._waits(task)),
                key=lambda task: task.seq,
            )
            messages = [self._as_message(task, now) for task in tasks]
        for start in range(0, len(messages), batch):
            yield messages[start : start + batch]

    def waiting_messages(self, queue: str, task_ids: Sequence[str]) -> list[Message]:
        """Return messages for those of these tasks that are waiting."""
        with self._lock:
            tasks = filter(None, map(self._tasks.get, task_ids))
            return [self._as_message(task, self._now()) for task in tasks if self._waits(task)]

    @staticmethod
    def _waits(task: TaskRecord) -> bool:
        return task.location not in (task.RUNNING, task.ENDED)

    def _as_message(self, task: TaskRecord, now: int) -> Message:
        """Return the message that recreates a task elsewhere, with its idempotency key if it still holds the key."""
        message = task.message
        holder, digest, until = self._keys.get((task.queue.name, message.key or ""), (None, None, None))
        # The key's lifetime: 0 as long as the record, 1 until the task finishes, 2 until its TTL expires.
        life = 2 if message.key_ttl is not None else int(message.key_until != "retention")
        none = {"key": None, "key_ttl": None, "key_until": "retention", "debounce": None}
        return replace(
            message,
            queue=task.queue.name,
            body=task.body,
            version=task.spec.version,
            run_after=Moment(task.available_at, relative=False),
            expires=None if task.expires_at is None else Moment(task.expires_at, relative=False),
            deadline=None if task.deadline_at is None else Moment(task.deadline_at, relative=False),
            origin=Origin(task.created_at, task.epoch, task.attempts, digest if holder == task.id else None),
            **none | key_fields(message.key if holder == task.id else None, life, until, now),
        )

    def let_go(self, task_ids: Sequence[str]) -> int:
        with self._lock:
            now = self._now()
            waiting = [task for task in map(self._tasks.get, task_ids) if task is not None and self._waits(task)]
            for task in waiting:
                task.reason, task.error = MOVED, MOVED_ERROR
                self._cancel(task, now)
            for task in waiting:
                task.queue.finish_operation()
            self._count_ends(now)
            return len(waiting)
