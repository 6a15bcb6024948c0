"""Measure an operator's queries among a million waiting and a million finished tasks.

Half of the finished tasks have failed. A third of the waiting tasks are due but unclaimed, and a third are in many
partitions, some of which are blocked. Only one task has the rare handler.

python -m bench.listings [STORE…] [TASKS]
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from bench.common import Median, claim, duration, fill, message, report, seconds
from bench.stores import NAMES, each_store, new_url, settle_down
from taskmq.control import MAX_SCANNED
from taskmq.message import Message
from taskmq.outcome import Ack, Dead
from taskmq.state import TaskState
from taskmq.transport.base import Find, Line, Settle, Settlement, Store
from taskmq.transport.registry import open_store

ROUNDS = 15
BATCH = 1000
TO_A_PARTITION = 5
"""The number of tasks in each partition."""
STOPPED = 60


def _waiting(i: int) -> Message:
    if i % 3 == 2:
        return message(delay=1e-6)
    return message(partition=f"!{i // 3 // TO_A_PARTITION}" if i % 3 else None)


def fill_up(opened: Store, tasks: int) -> None:
    """Create this many finished tasks, and as many waiting ones."""
    for _ in range(0, tasks, BATCH):
        fill(opened, BATCH, lambda i: message())
        deliveries = claim(opened, BATCH)
        ends = [Settlement(delivery, Dead("E: gone") if i % 2 else Ack()) for i, delivery in enumerate(deliveries)]
        opened.settle(Settle(items=ends))
    fill(opened, tasks, _waiting)
    fill(opened, 1, lambda i: msgspec.structs.replace(message(), handler="rare"))
    for i in range(STOPPED):
        opened.pause_partition("q", f"!{i * 7}", True)


def measure(store: str, tasks: int) -> None:
    """Fill the store, and run the queries."""
    opened = open_store(new_url(store))
    fill_up(opened, tasks)
    settle_down(store)
    for row, read_listing in LOOKS.items():
        opened.now()
        report(
            row,
            NAMES[store],
            Median([seconds(lambda read_listing=read_listing: read_listing(opened)) for _ in range(ROUNDS)]),  # type: ignore[misc]
            duration,
        )


def _line(state: TaskState, **conditions: object) -> Callable[[Store], object]:
    return lambda store: store.line(Line(queue="q", state=state, **conditions))  # type: ignore[arg-type]


LOOKS: dict[str, Callable[[Store], object]] = {
    "numbers of the queue": lambda store: store.stats(["q"]),
    "the next 50 tasks": _line(TaskState.QUEUED),
    "the latest 50 dead letters": _line(TaskState.FAILED),
    "5,000 dead letters in brief": _line(TaskState.FAILED, brief=True, limit=5000),
    "a rare handler among the next 5,000 tasks": _line(TaskState.QUEUED, handler="rare"),
    "the newest 50 tasks": lambda store: store.find(Find(limit=50, look=MAX_SCANNED)),
    "the newest 50 successes": lambda store: store.find(Find(states=[TaskState.SUCCEEDED], limit=50, look=MAX_SCANNED)),
    "a rare handler among 20,000 tasks of any state": lambda store: store.find(Find(handler="rare", look=MAX_SCANNED)),
    "a rare tag among 20,000 tasks": lambda store: store.find(Find(tag="rare", look=MAX_SCANNED)),
    "50 partitions by code": lambda store: store.partitions("q", limit=50),
    "50 partitions by turn": lambda store: store.partitions("q", limit=50, by="turn"),
    "50 partitions that are stopped": lambda store: store.partitions("q", limit=50, stopped=True),
}


if __name__ == "__main__":
    each_store(measure, 1_000_000)
