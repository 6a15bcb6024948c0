"""The link between a task and its children: their outcomes, and cancellation.

A child's worker posts the outcome to the parent's topic ``OUTCOMES`` before it settles the child. If the store
finishes a child instead, the parent finds the outcome in the child's record (``children.py``).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from itertools import compress

import msgspec
from msgspec.structs import replace

from taskmq._handlers.checkpoint_values import CHILD, HAS_CHILDREN, RESULTS, Entry, parse_entry
from taskmq.policy.checkpoints import MAX_VALUE_BYTES, OUTCOMES, POST, SEPARATOR, SUSPENDED, suspended_on
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Inspect
from taskmq.transport.checkpoints import checkpoints_of, has_checkpoints, is_remote, stored_values
from taskmq.transport.delays import end_delays


class Child(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a child's entry. The id is stored first, so that a crash cannot lead to a second child."""

    id: str
    queue: str
    enqueued: bool = False


parse_child = msgspec.json.Decoder(Child).decode


class ChildOutcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a child has finished. ``state`` is None if its record was deleted before the outcome was copied."""

    id: str
    handler: str = ""
    epoch: int = 0
    state: TaskState | None = None
    result: msgspec.Raw = msgspec.Raw(b"null")
    reason: str | None = None
    error: str | None = None
    excess_size: int = 0
    """The size of a result that is too large to be copied."""

    @classmethod
    def of(cls, task: TaskInfo) -> ChildOutcome:
        """Return the outcome in the record of a finished task."""
        result = msgspec.Raw(msgspec.json.encode(task.result))
        return cls(task.id, task.handler, task.epoch, task.state, result, task.reason, task.error)


parse_outcome = msgspec.json.Decoder(ChildOutcome).decode


def report(store: object, parent_id: str, outcome: ChildOutcome) -> str:
    """Copy a child's outcome into its parent, and return the status of ``Sent``. This may be repeated."""
    if len(outcome.result) > MAX_VALUE_BYTES:
        outcome = replace(outcome, result=msgspec.Raw(b"null"), excess_size=len(outcome.result))
    digest = hashlib.blake2b(f"{outcome.id} {outcome.epoch} {outcome.state}".encode(), digest_size=16).hexdigest()
    data = Entry(msgspec.Raw(msgspec.json.encode(outcome))).text()
    return checkpoints_of(store, "a child").send_message(parent_id, f"{POST}{OUTCOMES}{SEPARATOR}{digest}", data).status


def children_of(store: object, task_ids: Sequence[str]) -> list[str]:
    """Return the ids of the children that these tasks have spawned."""
    child_flags = stored_values(store, task_ids, HAS_CHILDREN) if task_ids else []
    return [
        parse_child(parse_entry(text).value).id
        for task_id, has_children in zip(task_ids, child_flags, strict=True)
        if has_children
        for key, text in stored_values(store, [task_id])[0].items()
        if key.startswith(CHILD)
    ]


def children_by_parent(store: object, tasks: Sequence[TaskInfo]) -> dict[str, list[str]]:
    """Return the ids of the children of each of these tasks that has any."""
    started = [task.id for task in tasks if task.epoch]
    child_flags = stored_values(store, started, HAS_CHILDREN) if started else []
    return {task_id: children_of(store, [task_id]) for task_id in compress(started, child_flags)}


def children_of_purged(store: Inspect, children: Mapping[str, list[str]]) -> list[str]:
    """Return the children of the parents that a purge has cancelled. A worker may have claimed the others first."""
    child_ids: list[str] = []
    for parent_id, spawned_ids in children.items():
        (parent,) = store.get([parent_id])
        if parent is None or parent.state is TaskState.CANCELLED:  # a retention of 0 deletes the record
            child_ids += spawned_ids
    return child_ids


def cancel_generation(
    store: Inspect, task_ids: Sequence[str], cancel: Callable[[Sequence[str]], list[TaskState | None]]
) -> tuple[list[TaskState | None], list[str]]:
    """Cancel tasks and tell their parents. Return the state of each task, and the children that must follow."""
    if is_remote(store) or not has_checkpoints(store):
        return cancel(task_ids), []
    tasks = [task for task in store.get(task_ids) if task is not None and not task.state.terminal]
    started = [task.id for task in tasks if task.epoch]  # the epoch is 0 until the first claim
    children = children_of(store, started)  # a retention of 0 deletes them with the task
    states = cancel(task_ids)
    state_of = dict(zip(task_ids, states, strict=True))
    for task in tasks:
        if task.parent is not None and state_of[task.id] is TaskState.CANCELLED:
            report(store, task.parent, ChildOutcome(task.id, task.handler, task.epoch, TaskState.CANCELLED))
    _wake_parents(store, {task.parent for task in tasks if task.parent and state_of[task.id] is TaskState.RUNNING})
    # Read the children again, because a running task may have spawned more in the meantime.
    return states, list(dict.fromkeys(children + children_of(store, started)))


def _wake_parents(store: Inspect, parent_ids: set[str]) -> None:
    """Make waiting parents look at their children, so that they notice the request to stop."""
    for parent in filter(None, store.get(sorted(parent_ids)) if parent_ids else ()):
        keys = suspended_on(stored_values(store, [parent.id], SUSPENDED)[0], parent.epoch)
        if any(key.startswith(RESULTS) for key in keys):
            end_delays(store, [parent.id])
