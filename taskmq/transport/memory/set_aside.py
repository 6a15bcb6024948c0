"""Set aside the tasks that no live worker can run, and return them. policy/set_aside.py has the rule."""

from __future__ import annotations

from itertools import islice

from taskmq.policy import set_aside
from taskmq.policy.order import SEQ
from taskmq.policy.partition_fairness import IDLE_BLOCK
from taskmq.transport.base import Reserve
from taskmq.transport.memory.limits import handler_name
from taskmq.transport.memory.records import BATCH, QueueRecord


def update_set_aside(queue: QueueRecord, claim: Reserve, now: int) -> bool:
    """Set aside and return one batch of tasks for this claim. Return whether the claim must be repeated."""
    if not (claim.set_aside or queue.set_aside):
        return False
    labels = set_aside.labels_in(queue.name, claim.set_aside)
    returned_labels = set_aside.labels_to_return(queue.set_aside, labels, claim.handlers)
    has_returned = any(_return_tasks(queue, label, now) for label in returned_labels)
    return _set_tasks_aside(queue, labels, now) or has_returned


def _return_tasks(queue: QueueRecord, label: str, now: int) -> bool:
    """Make one batch of a handler's timers due. Return whether there were any."""
    until = queue.set_aside[label]
    timers = list(islice(queue.due.irange((until, -1, None), (until + 1, -1, None)), BATCH)) if until > now else []
    for timer in timers:
        _, seq, code = timer
        queue.due.remove(timer)
        queue.due.add((now, seq, code))
        if code is None:
            queue.tasks[seq].retry_at = now
        else:
            queue.partitions[code].blocked_until = now
    if len(timers) < BATCH:
        del queue.set_aside[label]
    return bool(timers)


def _set_tasks_aside(queue: QueueRecord, labels: set[str], now: int) -> bool:
    turns = islice(queue.turns.walk(lambda spec: handler_name(spec) in labels), set_aside.MAX_SET_ASIDE)
    partitions = [queue.partitions[code] for code in sorted(turn[-1] for turn in turns)]
    for partition in partitions:
        keys = islice(partition.ready_keys(), 1 if partition.ordered else set_aside.tasks_to_examine(len(partitions)))
        for task in [queue.tasks[key[SEQ]] for key in keys]:
            if handler_name(task.spec) not in labels:
                continue
            until = set_aside.delay_end(queue.set_aside, handler_name(task.spec), now)
            if partition.ordered or task.is_lent:
                queue.block(queue.partitions[task.code], until, IDLE_BLOCK)
                queue.update_eligibility(queue.partitions[task.code])
            else:
                queue.drop(task)
                task.retry_at = until
                partition.retrying_or_parked += 1
                queue.wait_until(task, until)
        queue.update_eligibility(partition)
    queue.finish_operation()
    return bool(partitions)
