"""Send messages to tasks, read their checkpoints, and replay failed tasks from the start."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from taskmq._handlers import checkpoint_values as values
from taskmq._handlers.checkpoint_values import Entry, parse_entry
from taskmq._utils.validation import short
from taskmq.errors import InvalidArgument, MessageConflict, TaskFinished, TaskNotFound
from taskmq.policy.checkpoints import MAX_MESSAGES, MAX_TOTAL_BYTES, MESSAGE
from taskmq.state import Checkpoint, TaskInfo
from taskmq.transport.base import Store
from taskmq.transport.checkpoints import checkpoints_of, has_checkpoints, stored_values


def send(store: object, task_id: str, name: str, value: Any) -> bool:
    """Deliver a message as ``Handle.send`` describes. Return False if the task already had the same message."""
    key = values.key_of(MESSAGE, "message", name)
    data = values.encode(f"message {name!r}", value)
    sent = checkpoints_of(store, "send()").send_message(task_id, key, Entry(data).text())
    if sent.status == "missing":
        raise TaskNotFound(f"there is no task {task_id}: it was never enqueued, or its retention period has passed")
    if sent.status == "finished":
        raise TaskFinished(f"task {task_id} has finished, so it cannot receive message {name!r}")
    if sent.status == "full":
        raise InvalidArgument(
            f"task {task_id} cannot take message {name!r}: a task accepts at most {MAX_MESSAGES:,} messages and "
            f"{MAX_TOTAL_BYTES:,} bytes of them in total"
        )
    existing = None if sent.existing is None else parse_entry(sent.existing)
    if existing is not None and existing.timed_out:
        raise MessageConflict(f"message {name!r} is too late: task {task_id} has timed out waiting for it")
    if sent.status == "conflict" or (existing is not None and not values.same_value(existing.value, data)):
        raise MessageConflict(
            f"task {task_id} already has message {name!r} with another value than "
            f"{short(values.decode(data, values.UNTYPED))}: use a new name for a new message"
        )
    return sent.status == "stored"


def list_checkpoints(store: object, info: TaskInfo) -> list[Checkpoint]:
    """Return the checkpoints of a task."""
    return values.describe(info, stored_values(store, [info.id])[0])


def replay(store: Store, task_ids: Sequence[str], queue: str | None, *, start_over: bool) -> list[bool]:
    """Replay dead letters as ``Store.replay`` does. With ``start_over``, first delete their stored values."""
    if start_over and has_checkpoints(store):
        checkpoints_of(store, "start_over").replace_checkpoints("", {task_id: {} for task_id in task_ids})
    return store.replay(task_ids, queue)
