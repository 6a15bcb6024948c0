"""Explain a retry that does less than the operator may expect."""

from __future__ import annotations

from contextlib import suppress

from taskmq._endings.abandoned import ABANDONED, abandoned_ids
from taskmq._endings.members import deleted_failed_children
from taskmq._endings.owner_chains import OwnerChains
from taskmq._endings.owners import stopped_steps
from taskmq._endings.replaced import replaced_ids
from taskmq.errors import ConfigError
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Store


def rejection_of(store: Store, task: TaskInfo) -> str | None:
    """Return why a failed task cannot be retried, as the predicate of a sentence about the task, or None."""
    if task.state is not TaskState.FAILED:
        return None
    if stopped_steps(store, [task.id]):
        return "is a step of a workflow that was cancelled or has expired: start a new workflow"
    if replaced_ids(store, [task]):
        return "is not retried, because it or an outer task was replaced or cancelled by its key"
    if store.facts.complete and (child_id := deleted_failed_children(store, [task]).get(task.id)):
        return (
            f"is not retried, because its failed child {child_id} has been deleted: to spawn that child again, retry "
            "with --from-checkpoint or --start-over"
        )
    return f"is not retried, because {ABANDONED}" if abandoned_ids(store, [task]) else None


def failed_outer_task(store: Store, task: TaskInfo) -> TaskInfo | None:
    """Return the outermost task that stays FAILED after the retry of this one. A retry never reopens a parent."""
    outer_task = None
    with suppress(ConfigError):  # a server's token may not read the other tasks
        for owner, _, child_ids in OwnerChains().walk(store, task.id, task.parent):
            if owner.state is TaskState.FAILED and child_ids:
                outer_task = owner
            elif owner.state.terminal:
                break
    return outer_task


def describe_outer_task(outer_task: TaskInfo) -> str:
    """Return the warning for the result of ``failed_outer_task``."""
    return (
        f"the outer task {outer_task.id} ({outer_task.handler}) stays FAILED, because the retry of a child does not "
        f"reopen its parent; to continue the job: taskmq task retry {outer_task.id}"
    )
