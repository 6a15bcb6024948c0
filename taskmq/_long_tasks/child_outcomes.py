"""The link between a task and its children: their ids and their outcomes.

The reaction to a child's end (``_actions/endings.py``) posts its stored outcome to the parent's topic ``OUTCOMES``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from taskmq._long_tasks.entries import CHILD, Entry, parse_entry
from taskmq.policy.checkpoints import HAS_CHILDREN, MAX_VALUE_BYTES, OUTCOMES, POST, SEPARATOR
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.checkpoints import stored_values
from taskmq.transport.endings import Post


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


def post_of(parent_id: str, outcome: ChildOutcome) -> Post:
    """Return the post that copies a child's outcome into its parent. A repeated post has no effect."""
    if len(outcome.result) > MAX_VALUE_BYTES:
        outcome = replace(outcome, result=msgspec.Raw(b"null"), excess_size=len(outcome.result))
    digest = hashlib.blake2b(f"{outcome.id} {outcome.epoch} {outcome.state}".encode(), digest_size=16).hexdigest()
    data = Entry(msgspec.Raw(msgspec.json.encode(outcome))).text()
    return Post(parent_id, f"{POST}{OUTCOMES}{SEPARATOR}{digest}", data)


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
