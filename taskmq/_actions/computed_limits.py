"""Compute the limits of waiting tasks again, with the functions in the current code (model.md §8).

Only the code of a worker can say what a function returns now. A worker therefore samples the tasks that are next, at
their limit keys and in their queues. If all sampled tasks with one copy of a limit now get the same other numbers for
the same key, those numbers replace the copy (limit_definitions.py). The sample is repeated while the worker runs, so a
replacement lasts only as long as waiting tasks confirm it. A constant that has replaced a function is treated
as a function with that result.

A function may read the state of its caller, so it is not called for a task that got its limit from the same code.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any

from taskmq._utils import envelope
from taskmq.errors import TaskMQError
from taskmq.message import Message
from taskmq.queue import Limit
from taskmq.state import TaskState
from taskmq.transport.base import Line, Store
from taskmq.transport.markers import supports
from taskmq.transport.protocols.limit_control import ControlsLimits
from taskmq.transport.protocols.limit_rules import DefinesLimits, label_of

MAX_KEYS = 100
"""How many busy keys are sampled."""
MAX_QUEUES = 20
TASKS_PER_BACKLOG, TASKS_PER_QUEUE = 5, 25

Copy = tuple[str, str]
"""The key and the label of a limit."""


def handlers_with_limits(handlers: Mapping[str, Any]) -> dict[str, Any]:
    """Return the handlers whose limit, a function or a constant, applies to waiting tasks, by name and by alias."""
    return {
        name: task
        for task in handlers.values()
        if ("limit" in task._handler_functions and task._app.config._defaults.recomputes_limits)
        or task._handler_fields.get("limit") is not None
        for name in (task.name, *task.aliases)
    }


def compute_limit(task: Any, stored: envelope.Envelope) -> Limit | None:
    """Return the limit that a handler gives to a task's stored arguments. Raise InvalidArgument if that fails."""
    if "limit" not in task._handler_functions:
        return task._handler_fields.get("limit")  # type: ignore[no-any-return]
    placeholder_arguments = {placeholder.path[0] for placeholder in stored.places}
    fields = task._compute_options(
        {"limit": task._handler_functions["limit"]}, stored.args, stored.kwargs, placeholder_arguments
    )
    return fields.get("limit")  # type: ignore[no-any-return]


def changed_copies(
    store: Store, handlers: Mapping[str, Any], former_constants: Mapping[str, Collection[Copy]]
) -> dict[Copy, str]:
    """Return the current label for each computed copy that these handlers no longer give to their tasks.

    ``former_constants`` has the limits that each handler has declared as constants.
    """
    labels: defaultdict[Copy, set[str]] = defaultdict(set)
    for message in _next_messages(store):
        if message.limit is None or (task := handlers.get(message.handler)) is None:
            continue
        key, label = copy = message.limit.key, label_of(message.limit)
        try:
            stored = envelope.decode(message.body)
            if not (stored.computed_limit or copy in former_constants.get(message.handler, ())):
                continue  # the producer has chosen the limit
            function = task._handler_functions.get("limit")
            is_current = function is not None and function.code_digest == stored.limit_digest
            limit = message.limit if is_current else compute_limit(task, stored)
        except TaskMQError:
            limit = None
        labels[copy].add(label_of(limit) if limit is not None and limit.key == key else label)
    agreed_labels = {copy: candidates.pop() for copy, candidates in labels.items() if len(candidates) == 1}
    return {copy: label for copy, label in agreed_labels.items() if label != copy[1]}


def _next_messages(store: Store) -> Iterator[Message]:
    """Yield the next parked tasks of each backlog, and the next ready tasks with a limit of each queue."""
    assert supports(store, ControlsLimits)
    ids_by_queue: defaultdict[str, list[str]] = defaultdict(list)
    for info in store.busy_limits(limit=MAX_KEYS):
        for backlog in info.backlogs:
            ids_by_queue[backlog.queue] += backlog.next_ids[:TASKS_PER_BACKLOG]
    for queue in islice((stats.name for stats in store.stats() if stats.ready), MAX_QUEUES):
        ready_tasks = store.line(Line(queue=queue, state=TaskState.QUEUED, limit=TASKS_PER_QUEUE, brief=True)).tasks
        ids_by_queue[queue] += [task.id for task in ready_tasks if task.limit is not None]
    assert supports(store, DefinesLimits)
    for queue, task_ids in ids_by_queue.items():
        yield from store.waiting_messages(queue, task_ids) if task_ids else ()
