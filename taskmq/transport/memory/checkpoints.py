"""Checkpoints and messages in the memory store.

``policy/checkpoints.py`` describes the keys of a task's values and decides which messages are accepted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from taskmq.message import Delivery
from taskmq.policy.checkpoints import RENEWED, accept_message, earlier_message, is_write_once, wakes
from taskmq.state import UNKNOWN, TaskState
from taskmq.transport.memory.records import TaskRecord
from taskmq.transport.memory.settle import MemorySettle
from taskmq.transport.protocols.checkpoints import CANCEL_REQUESTED, Saved, Sent


class MemoryCheckpoints(MemorySettle):
    """``Checkpoints`` and ``Delays``, with one dictionary for each task that has values."""

    def save_checkpoints(self, delivery: Delivery, values: Mapping[str, str]) -> Saved:
        with self._lock:
            self._now()
            task = self._leased_task(delivery)
            if task is None:
                return False
            if RENEWED in values:
                # Saving this key gives the task a new retry budget.
                task.attempts = task.blamed = task.expiries = 0
            stored = self._checkpoints.setdefault(delivery.id, {})
            stored.update({key: data for key, data in values.items() if not (is_write_once(key) and key in stored)})
            return CANCEL_REQUESTED if task.cancel_requested else True

    def load_checkpoints(self, task_ids: Sequence[str], key: str | None = None) -> list[dict[str, str]]:
        with self._lock:
            self._now()
            stored_values = [self._checkpoints.get(task_id, {}) for task_id in task_ids]
            return [
                dict(values) if key is None else {key: values[key]} if key in values else {} for values in stored_values
            ]

    def send_message(self, task_id: str, key: str, data: str) -> Sent:
        with self._lock:
            now = self._now()
            task, values = self._tasks.get(task_id), self._checkpoints.get(task_id, {})
            if task is None:
                return Sent("missing")
            if (earlier_key := earlier_message(key, values)) is not None:
                return Sent("exists", values[earlier_key])
            if task.location == task.ENDED and task.state is not TaskState.FAILED:
                return Sent("finished")
            writes = accept_message(key, data, values)
            if writes is None:
                return Sent("full")
            if wakes(writes, values, task.epoch):
                self._end_delay(task, now)
            self._checkpoints.setdefault(task_id, {}).update(writes)
            return Sent("stored")

    def end_delays(self, task_ids: Sequence[str]) -> list[bool]:
        with self._lock:
            now = self._now()
            tasks = (self._tasks.get(task_id) for task_id in task_ids)
            return [task is not None and self._end_delay(task, now) for task in tasks]

    def _end_delay(self, task: TaskRecord, now: int) -> bool:
        """Make a task due now. Return False if it is not delayed, or waits for workflow steps."""
        if (
            task.location in (task.RUNNING, task.ENDED)
            or not now < max(task.available_at, task.retry_at or 0) < UNKNOWN
        ):
            return False
        queue, partition = task.queue, task.partition
        self._promote(queue, now)
        if task.location == task.DUE:
            queue.leave(task)
            # ``retry_at`` stays None unless the task awaits a retry.
            task.available_at, task.retry_at = now, task.retry_at and now
            queue.enter(task)
        else:  # the task is in the ready list of an ordered partition that it blocks
            assert partition is not None
            task.retry_at = now
            if partition.blocked_seq == task.seq:
                queue.unblock(partition)
                queue.update_eligibility(partition)
        queue.finish_operation()
        self._work.notify_all()
        return True

    def replace_checkpoints(self, queue: str, values: Mapping[str, Mapping[str, str]]) -> None:
        with self._lock:
            self._now()
            for task_id, task_values in values.items():
                task = self._tasks.get(task_id)
                if task is None or task.state is TaskState.FAILED:
                    self._checkpoints.pop(task_id, None)
                    if task_values:
                        self._checkpoints[task_id] = dict(task_values)
