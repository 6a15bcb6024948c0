"""Return parked tasks to their ready lists. The rules are in policy/limits.py.

The fronts of all parked lists are read together, and the order of return is worked out in memory.

A *parked list* has the tasks of one handler that wait for one limit, and one return is due for each freed slot. Its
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
    """Move at most ``maximum`` parked tasks whose return is due to their ready lists.

    Return the number of moved tasks, or the number of lists that gained rate tokens if that is larger.
    """
    queue, limits = queue_state.row, queue_state.limits
    if not queue.limited:
        return 0
    handlers = {handler_id: (name, version) for (name, version, _), handler_id in queue_state.handlers.items()}
    credited_list_count = limits.open(queue.queue_id, handlers, maximum) if queue.limited == RATED else 0
    returns_due = {
        parked_list: min(count, maximum)
        for parked_list, count in limits.returns_due_by_list(queue.queue_id, handlers).items()
    }
    limits.flush_turns()
    fronts = session.parked_fronts(dict(islice(returns_due.items(), maximum)))
    queue_state.load_ids(sorted({turn.lane for front in fronts.values() for turn in front.turns}))

    moved_count = 0
    for parked_list, count in returns_due.items():
        tasks = _in_return_order(session, parked_list, fronts.get(parked_list), count)
        moved_count += _return_from_list(session, queue_state, parked_list, tasks, maximum - moved_count)
    return max(moved_count, credited_list_count)


def _return_from_list(
    session: Session, queue_state: QueueState, parked_list: ParkedList, tasks: Iterator[TaskRow], maximum: int
) -> int:
    """Move one list's tasks to their ready lists while a return is due and their costs fit. Return the count."""
    handler_id, list_limit = parked_list
    key_state = queue_state.limits.change(list_limit)
    queue_state.see_limit(list_limit)
    frees_budget = queue_state.row.paused and list_limit.budget is not None  # see policy/budget.py
    moved_count = 0
    while moved_count < maximum and key_state.count_returns_due(handler_id, list_limit):
        task = next(tasks)
        task_limit = task.limit or list_limit  # only the task's own limit includes its cost
        if not frees_budget and not key_state.grant(handler_id, task_limit, band_of(task.key)):
            break
        session.move([task.seq], READY)
        queue_state.load_ids([task.lane])
        partition = queue_state.lane(task.lane)
        queue_state.unpark(partition, task_limit, task)
        queue_state.make_ready(partition, task.key)
        queue_state.update_eligibility(partition)
        moved_count += 1
        # If this task cannot use the slot, the return stays due and the next task is unparked as well.
        is_behind_head = partition.ordered and partition.head != task.key
        can_start = partition is queue_state.unpartitioned or bool(partition.live and not is_behind_head)
        key_state.record_return(handler_id, task_limit, can_start and not frees_budget)
    return moved_count


def _in_return_order(
    session: Session, parked_list: ParkedList, front: ParkedFront | None, count: int
) -> Iterator[TaskRow]:
    """Yield a parked list's tasks in their order of return. Each must be unparked before the next is requested."""
    if front is not None and front.turns:
        yield from _tasks_of_front(session, front)
    # If more tasks are needed, read twice as many turns each time.
    while True:
        count *= 2
        front = session.parked_fronts({parked_list: count})[parked_list]
        if not front.turns:
            return
        yield from _tasks_of_front(session, front)


def _tasks_of_front(session: Session, front: ParkedFront) -> Iterator[TaskRow]:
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
