"""Return parked tasks to their ready lists. The rules are in policy/limits.py.

The fronts of all parked lists are read together, and the order of return is worked out in memory.

A *parked list* has the tasks of one handler that wait for one limit, and is *owed* one return for each freed slot. Its
*front* is its first entries. Each entry is a *turn* of a partition, ordered by priority and then by a fairness *tag*.
The task that returns for a turn is the partition's first, which need not be the task that has that tag.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice

from taskmq.policy.order import band_of
from taskmq.transport.sql.constants import RATED, READY
from taskmq.transport.sql.operations.queue_state import QueueState
from taskmq.transport.sql.rows import ParkedFront, ParkedList, TaskRow
from taskmq.transport.sql.session import Session


def return_parked(session: Session, queue_state: QueueState, maximum: int) -> int:
    """Move parked tasks that are owed a slot back to their ready lists, in key order, and return the count."""
    row, limits = queue_state.row, queue_state.limits
    if not row.limited:
        return 0
    handlers = {handler_id: (name, version) for (name, version, _), handler_id in queue_state.handlers.items()}
    moved = 0
    opened = limits.open(row.queue_id, handlers, maximum) if row.limited == RATED else 0
    owing = limits.owed_unparkings(row.queue_id, handlers)
    limits.flush_turns()
    fronts = session.parked_fronts({at: min(count, maximum) for at, count in islice(owing.items(), maximum)})
    queue_state.load_ids(sorted({turn.lane for front in fronts.values() for turn in front.turns}))
    for (handler_id, limit), count in owing.items():
        key_state = limits.change(limit)
        queue_state.see_limit(limit)
        tasks = _in_turn(session, (handler_id, limit), fronts.get((handler_id, limit)), min(count, maximum))
        while moved < maximum and key_state.owed(handler_id, limit):
            task = next(tasks)
            own_limit = task.limit or limit
            if not key_state.grant(handler_id, own_limit, band_of(task.key)):
                break
            session.move([task.seq], READY)
            queue_state.load_ids([task.lane])
            partition = queue_state.lane(task.lane)
            queue_state.unpark(partition, own_limit, task)
            queue_state.make_ready(partition, task.key)
            queue_state.update_eligibility(partition)
            moved += 1
            # If this task cannot use the slot, the next one is unparked as well.
            is_displaced = partition.ordered and partition.head != task.key
            key_state.returned(
                handler_id, own_limit, partition is queue_state.plain or bool(partition.live and not is_displaced)
            )
    return max(moved, opened)


def _in_turn(session: Session, at: ParkedList, front: ParkedFront | None, count: int) -> Iterator[TaskRow]:
    """Yield a parked list's tasks in their order of return. Each must be unparked before the next is requested."""
    if front is not None and front.turns:
        yield from _of_front(session, front)
    # If more tasks are needed, read twice as many turns each time.
    while (front := session.parked_fronts({at: (count := 2 * count)})[at]).turns:
        yield from _of_front(session, front)


def _of_front(session: Session, front: ParkedFront) -> Iterator[TaskRow]:
    """Yield the tasks that a front determines: for each turn, the first task of its partition, given that tag."""
    turns, last_turn = {turn.seq: turn for turn in front.turns}, max(front.turns)
    by_lane: dict[int, deque[TaskRow]] = {}
    for task in sorted(front.tasks, key=lambda task: task.key):
        by_lane.setdefault(task.lane, deque()).append(task)
    # An exchanged tag may move a turn behind the front, where unread turns could precede it.
    while turns and (turn := min(turns.values())) <= last_turn and by_lane[turn.lane]:
        task = by_lane[turn.lane].popleft()
        own_turn = turns.pop(task.seq, None)
        if task.seq != turn.seq:  # the two tasks exchange their tags
            other_tag = (task.rtag or 0) if own_turn is None else own_turn.tag
            session.write_turns([(task.seq, turn.tag), (turn.seq, other_tag)])
            turns[turn.seq] = turn._replace(tag=other_tag)
        task.rtag = turn.tag
        yield task
