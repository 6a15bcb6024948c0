"""The partitions page: a queue's stopped partitions with their heads, and the partitions that are next in turn."""

from __future__ import annotations

from typing import NamedTuple

from taskmq.state import UNKNOWN, TaskInfo
from taskmq.transport.base import PartitionInfo
from taskmq.web.context import Page, PageContext
from taskmq.web.formatting import clock

PAGE_SIZE = 50


class State(NamedTuple):
    """A partition's status label and its CSS class."""

    text: str
    looks: str


def _state(partition: PartitionInfo, context: PageContext) -> State:
    if partition.held_by is not None:
        return State("Blocked by a failed task", "bad")
    if partition.paused:
        return State("Paused", "warn")
    if partition.blocked_until is None:
        return State("Running" if partition.running else "Ready", "")
    if partition.blocked_until >= UNKNOWN:
        return State("Waiting for steps", "")
    return State(f"Retry at {clock(partition.blocked_until, context.zone, context.now)}", "")


def partitions(context: PageContext) -> Page:
    """Show the partitions of one queue."""
    parameters = context.query_parameters("queue", "code", "after", "turn")
    names = [queue.name for queue in context.snapshot.queues if queue.partitions]
    name = parameters.get("queue") or (names[0] if names else None)
    if name is None:
        return Page("partitions.html", "Partitions", {"queue": None, "names": []}, "/partitions")
    queue = context.queue(name)
    if "code" in parameters:
        stopped = context.store.partitions(name, [parameters["code"]])
        turns: list[PartitionInfo] = []
    else:
        stopped = context.store.partitions(name, stopped=True, after=parameters.get("after"), limit=PAGE_SIZE)
        turns = context.store.partitions(name, by="turn", after=parameters.get("turn"), limit=PAGE_SIZE)
    head_ids = list(dict.fromkeys(partition.head for partition in (*stopped, *turns) if partition.head is not None))
    heads: dict[str, TaskInfo] = {task.id: task for task in context.store.get(head_ids) if task is not None}
    variables = {
        "queue": queue,
        "names": [(queue_name, queue_name) for queue_name in dict.fromkeys([*names, name])],
        "code": parameters.get("code"),
        "stopped": stopped,
        "turns": turns,
        "heads": heads,
        "states": {partition.code: _state(partition, context) for partition in stopped},
        "more_stopped": stopped[-1].code if len(stopped) == PAGE_SIZE else None,
        "more_turns": turns[-1].turn if len(turns) == PAGE_SIZE else None,
    }
    return Page("partitions.html", f"Partitions of {name}", variables, "/partitions")
