"""The memory store's operations of ``protocols/replacing.py``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from taskmq._utils.envelope import is_replaceable
from taskmq.message import Message
from taskmq.transport.base import Publish, Receipt
from taskmq.transport.common.replacing import (
    REPLACED,
    REPLACED_VALUE,
    KeyHolder,
    QueueKey,
    Replaced,
    Replacement,
    holders_to_cancel,
    keys_to_replace,
)
from taskmq.transport.memory.transfer import MemoryTransfer


class MemoryReplacing(MemoryTransfer):
    """Replace, cancel and find tasks by their keys."""

    publish: Callable[[Publish], list[Receipt]]

    def replace_tasks(self, messages: Sequence[Message], connection: Any = None) -> Replaced:
        with self._lock:
            replacement = Replacement(messages, self.key_holders(keys_to_replace(messages)), self._tasks)
            keys = [(holder.queue, holder.key) for holder in replacement.holders.values()]
            old_entries = {key: self._keys.pop(key) for key in keys}
            try:
                receipts = self.publish(Publish(messages=replacement.messages))
            except BaseException:
                self._keys.update(old_entries)
                raise
            self._mark_replaced(replacement.holders.values())
            self.cancel(replacement.cancelled_ids)
            return replacement.result(receipts)

    def cancel_key(self, key: str, queue: str, handlers: Collection[str], connection: Any = None) -> list[str]:
        with self._lock:
            holders = holders_to_cancel(self.holders_in_all_queues(key), queue, handlers)
            task_ids = [holder.task_id for holder in holders if holder.is_unfinished]
            self._mark_replaced(holders)
            self.cancel(task_ids)
            return task_ids

    def _mark_replaced(self, holders: Iterable[KeyHolder]) -> None:
        for holder in holders:
            if holder.task is not None:
                self._checkpoints.setdefault(holder.task_id, {})[REPLACED] = REPLACED_VALUE

    def key_holders(self, keys: Sequence[QueueKey]) -> list[KeyHolder]:
        with self._lock:
            now, holders = self._now(), []
            for key in filter(self._keys.__contains__, keys):
                task_id, digest, expires_at = self._keys[key]
                if expires_at is None or expires_at > now:
                    task = self._tasks.get(task_id)
                    may_replace = task is not None and is_replaceable(task.body)
                    holders.append(KeyHolder(*key, task_id, digest, self.get([task_id])[0], may_replace))
            return holders

    def holders_in_all_queues(self, key: str) -> list[KeyHolder]:
        with self._lock:
            return self.key_holders([(queue, key) for queue in sorted(self._queues)])
