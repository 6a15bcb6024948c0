"""Retry failed tasks, from their checkpoints, from one of them, or from the start.

A retried task normally keeps its stored values and skips the calls that have finished. This module discards the values
of the calls that must run again. The ``position`` of an entry is the order in which the handler wrote it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

from taskmq._handlers.checkpoint_values import OWN_PREFIXES, RECEIVE, Entry, name_of, parse_entry
from taskmq._handlers.streams import unseal
from taskmq._utils.validation import check_text
from taskmq._workflows.runtime import retry_tasks, steps_of
from taskmq.errors import InvalidArgument, TaskNotFound
from taskmq.policy.checkpoints import MAX_NAME_BYTES, MESSAGE, REJECTED
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Store, Workflows
from taskmq.transport.checkpoints import checkpoints_of, has_checkpoints, is_remote
from taskmq.transport.markers import supports


def replay(
    store: Store,
    task_ids: Sequence[str],
    queue: str | None,
    *,
    start_over: bool = False,
    from_checkpoint: str | None = None,
) -> list[bool]:
    """Replay dead letters as ``Store.replay`` does, after discarding the values that the options name."""
    if from_checkpoint is not None:
        if start_over:
            raise InvalidArgument("start_over and from_checkpoint are mutually exclusive: pass only one of them")
        discard(store, task_ids, check_text("from_checkpoint", from_checkpoint, MAX_NAME_BYTES))
    elif start_over and has_checkpoints(store):
        discard(store, task_ids, None)
    return retry_tasks(store, task_ids, queue)


def discard(store: Store, task_ids: Sequence[str], from_checkpoint: str | None) -> None:
    """Discard all values of failed tasks and of their failed steps, or those from a checkpoint on.

    Raises InvalidArgument, and changes nothing, if a failed task has no value of that name.
    """
    checkpoints = checkpoints_of(store, "from_checkpoint")
    if is_remote(store):
        cast(Any, store).clear_checkpoints(task_ids, from_checkpoint)
        return
    remaining: dict[str, Mapping[str, str]] = {}
    for task in store.get(task_ids):
        failed_ids = [] if task is None else list(_failed_ids(store, task))
        if from_checkpoint is None:
            remaining |= {task_id: {} for task_id in failed_ids}
        elif failed_ids:
            shortened = [_values_before(values, from_checkpoint) for values in checkpoints.load_checkpoints(failed_ids)]
            if all(values is None for values in shortened):
                raise InvalidArgument(
                    f"task {failed_ids[0]} has no checkpoint, wait, child or message named {from_checkpoint!r}: "
                    f"taskmq task show {failed_ids[0]} lists them"
                )
            remaining |= {key: values for key, values in zip(failed_ids, shortened, strict=True) if values is not None}
    checkpoints.replace_checkpoints("", remaining)


def _failed_ids(store: Store, task: TaskInfo) -> Iterator[str]:
    """Yield the tasks that a replay of this task runs again."""
    tasks = [task]
    while tasks:
        task = tasks.pop()
        if task.state is TaskState.FAILED:
            yield task.id
            with suppress(TaskNotFound):  # the retry reports a missing step
                tasks += steps_of(store, task) if supports(store, Workflows) else ()


def _values_before(values: Mapping[str, str], name: str) -> dict[str, str] | None:
    """Return the values without the named one and all later ones, or None if there is no such value."""
    entries = {key: parse_entry(text) for key, text in values.items() if key.startswith(OWN_PREFIXES)}
    cut_at = min((entry.position for key, entry in entries.items() if name_of(key) == name), default=None)
    if cut_at is None and MESSAGE + name not in values:
        return None
    forgotten = {key: entry for key, entry in entries.items() if cut_at is not None and entry.position >= cut_at}
    # A message that was sent to a discarded wait is deleted too, so that the task waits for a new one.
    message_names = {name, *(name_of(key) for key in forgotten if key.startswith(RECEIVE))}
    deleted = {*forgotten, *(prefix + message for message in message_names for prefix in (MESSAGE, REJECTED))}
    # The later messages of a topic keep their indexes, so a marker takes the place of a dropped one.
    dropped = {entry.message: Entry(timed_out=True).text() for entry in forgotten.values() if entry.message}
    return {key: text for key, text in values.items() if key not in deleted} | dropped | unseal(values, forgotten)
