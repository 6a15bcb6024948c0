"""Retry failed tasks, from their checkpoints, from one of them, or from the start.

A long task stores a *value* for each call that has finished, such as a checkpoint, a wait or a child. The value's key
is a prefix for the kind of call, followed by the call's name.

A retried task normally keeps its stored values and skips the calls that have finished. This module discards the values
of the calls that must run again. The ``position`` of an entry is the order in which the handler wrote it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, cast

from taskmq._actions.retries import retry_tasks
from taskmq._long_tasks.entries import OWN_PREFIXES, RECEIVE, Entry, name_of, parse_entry
from taskmq._long_tasks.streams import unseal
from taskmq._utils.validation import check_text
from taskmq._workflows.runtime import steps_of
from taskmq.errors import InvalidArgument, TaskNotFound
from taskmq.policy.checkpoints import MAX_NAME_BYTES, MESSAGE, REJECTED
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Store, Workflows
from taskmq.transport.checkpoints import Checkpoints, checkpoints_of, has_checkpoints, is_remote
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
    kept_by_task: dict[str, Mapping[str, str]] = {}
    for task in store.get(task_ids):
        failed_ids = [] if task is None else list(_failed_ids(store, task))
        if from_checkpoint is None:
            kept_by_task |= {task_id: {} for task_id in failed_ids}
        elif failed_ids:
            kept_by_task |= _rewind(checkpoints, failed_ids, from_checkpoint)
    checkpoints.replace_checkpoints("", kept_by_task)


def _rewind(checkpoints: Checkpoints, failed_ids: Sequence[str], name: str) -> dict[str, dict[str, str]]:
    """Return the values to keep for each of these tasks that has a value of this name. Raise if none has."""
    kept_by_task = {}
    for task_id, values in zip(failed_ids, checkpoints.load_checkpoints(failed_ids), strict=True):
        kept_values = _values_before(values, name)
        if kept_values is not None:
            kept_by_task[task_id] = kept_values
    if not kept_by_task:
        raise InvalidArgument(
            f"task {failed_ids[0]} has no checkpoint, wait, child or message named {name!r}: "
            f"taskmq task show {failed_ids[0]} lists them"
        )
    return kept_by_task


def _failed_ids(store: Store, task: TaskInfo) -> Iterator[str]:
    """Yield the tasks that a replay of this task runs again."""
    unvisited = [task]
    while unvisited:
        task = unvisited.pop()
        if task.state is TaskState.FAILED:
            yield task.id
            with suppress(TaskNotFound):  # the retry reports a missing step
                unvisited += steps_of(store, task) if supports(store, Workflows) else ()


def _values_before(values: Mapping[str, str], name: str) -> dict[str, str] | None:
    """Return the values without the named one and all later ones, or None if there is no such value."""
    handler_entries = {key: parse_entry(text) for key, text in values.items() if key.startswith(OWN_PREFIXES)}
    named_positions = [entry.position for key, entry in handler_entries.items() if name_of(key) == name]
    discarded_entries: dict[str, Entry] = {}
    if named_positions:
        first_position = min(named_positions)
        discarded_entries = {key: entry for key, entry in handler_entries.items() if entry.position >= first_position}
    elif MESSAGE + name not in values:
        return None

    deleted_keys = discarded_entries.keys() | _message_keys(name, discarded_entries)
    kept_values = {key: text for key, text in values.items() if key not in deleted_keys}
    # The later messages of a topic keep their indexes, so a marker replaces each one that a discarded call received.
    markers = {entry.message: Entry(timed_out=True).text() for entry in discarded_entries.values() if entry.message}
    # The events that follow a discarded call must not be skipped as duplicates when the call is made again.
    stream_changes = unseal(values, discarded_entries)
    return kept_values | markers | stream_changes


def _message_keys(name: str, discarded_keys: Iterable[str]) -> set[str]:
    """Return the keys of the messages sent to ``name`` or to a discarded wait, so that the task waits for new ones."""
    message_names = {name, *(name_of(key) for key in discarded_keys if key.startswith(RECEIVE))}
    return {prefix + message_name for message_name in message_names for prefix in (MESSAGE, REJECTED)}
