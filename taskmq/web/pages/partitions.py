"""The partitions page: a queue's stopped partitions with their heads, and the partitions that are next in turn."""

from __future__ import annotations

from typing import NamedTuple

from taskmq.state import UNKNOWN, TaskInfo
from taskmq.transport.base import PartitionInfo
from taskmq.web.context import Page, PageContext
from taskmq.web.formatting import clock

SHOWN = 50


class State(NamedTuple):
    """A partition's status label and its CSS class."""

    text: str
    looks: str


def _state(one: PartitionInfo, context: PageContext) -> State:
    if one.held_by is not None:
        return State("Blocked by a failed task", "bad")
    if one.paused:
        return State("Paused", "warn")
    if one.blocked_until is None:
        return State("Running" if one.running else "Ready", "")
    if one.blocked_until >= UNKNOWN:
        return State("Waiting for steps", "")
    return State(f"Retry at {clock(one.blocked_until, context.zone, context.now)}", "")


def partitions(context: PageContext) -> Page:
    """Show the partitions of one queue."""
    asked = context.asked("queue", "code", "after", "turn")
    names = [queue.name for queue in context.snapshot.queues if queue.partitions]
    name = asked.get("queue") or (names[0] if names else None)
    if name is None:
        return Page("partitions.html", "Partitions", {"queue": None, "names": []}, "/partitions")
    queue = context.queue(name)
    if "code" in asked:
        stopped = context.store.partitions(name, [asked["code"]])
        turns: list[PartitionInfo] = []
    else:
        stopped = context.store.partitions(name, stopped=True, after=asked.get("after"), limit=SHOWN)
        turns = context.store.partitions(name, by="turn", after=asked.get("turn"), limit=SHOWN)
    wanted = list(dict.fromkeys(one.head for one in (*stopped, *turns) if one.head is not None))
    heads: dict[str, TaskInfo] = {task.id: task for task in context.store.get(wanted) if task is not None}
    words = {
        "queue": queue,
        "names": [(one, one) for one in dict.fromkeys([*names, name])],
        "code": asked.get("code"),
        "stopped": stopped,
        "turns": turns,
        "heads": heads,
        "states": {one.code: _state(one, context) for one in stopped},
        "more_stopped": stopped[-1].code if len(stopped) == SHOWN else None,
        "more_turns": turns[-1].turn if len(turns) == SHOWN else None,
    }
    return Page("partitions.html", f"Partitions of {name}", words, "/partitions")
