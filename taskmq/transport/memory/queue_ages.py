"""Find the tasks that give the ages in a queue's statistics."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, takewhile
from typing import TypeVar

from taskmq.policy.order import SEQ, Key
from taskmq.transport.memory.records import QueueRecord, TaskRecord, Turn

T = TypeVar("T", Key, Turn)


def next_in_turn(queue: QueueRecord) -> Iterator[TaskRecord]:
    """Yield, for each priority, the next unpartitioned task of each handler and the next partition's head.

    An aging queue has one order for all priorities.
    """
    for ready_keys in queue.unpartitioned.ready.by_spec():
        yield from (queue.tasks[key[SEQ]] for key in _first_of_each_priority(queue, ready_keys))
    for turn in _first_of_each_priority(queue, queue.turns.walk()):
        yield queue.head(queue.partitions[turn[-1]])


def overdue(queue: QueueRecord, now: int) -> Iterator[tuple[TaskRecord, int]]:
    """Yield tasks that the next claim would make ready, each with the time since when.

    These are the first delayed task, the head of the first partition whose block has ended, and all expired leases.
    """
    due = list(takewhile(lambda entry: entry[0] <= now, queue.due))
    yield from islice(((queue.tasks[seq], at) for at, seq, code in due if code is None), 1)
    for at, code in islice(((at, code) for at, _, code in due if code is not None), 1):
        if (head := queue.partitions[code].head()) is not None:
            yield queue.tasks[head[SEQ]], at
    yield from ((queue.tasks[seq], at) for at, seq in takewhile(lambda entry: entry[0] <= now, queue.leases))


def _first_of_each_priority(queue: QueueRecord, entries: Iterable[T]) -> Iterator[T]:
    """Yield the first entry of each priority, or only the very first entry in an aging queue."""
    seen_priorities = set()
    for entry in entries:
        priority = 0 if queue.aging_us else entry[0]
        if priority not in seen_priorities:
            seen_priorities.add(priority)
            yield entry
