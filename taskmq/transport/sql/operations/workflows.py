"""Workflows. The transaction that finishes a step counts it and releases (*opens*) the steps that waited for it.

The lock order is queues, then stages beginning with the root's, then waiting tasks. Steps in other queues are opened
without those queues' locks, because a waiting step is only a row with a due time, and every writer of that row holds
the same stage locks. Only a task that blocks its ordered partition needs its queue locked. On a database server, if
that queue is not already locked, the task is opened in a following transaction.

One transaction opens a bounded number of steps. It records the rest (``leave_to_open``), and the same process opens
them in further transactions. If that process dies, maintenance opens them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from taskmq._utils.ids import number_of, step_id, workflow_of
from taskmq.policy.workflow import Ledger, Stage, fulfils, next_review
from taskmq.transport.base import Receipt, Start
from taskmq.transport.sql.operations.publish import publish
from taskmq.transport.sql.operations.publish_in_transaction import publish_in_caller_transaction
from taskmq.transport.sql.operations.queue_state import QueueState, locked_queues
from taskmq.transport.sql.operations.quotas import Quota
from taskmq.transport.sql.rows import StageCount, WaitingTask
from taskmq.transport.sql.session import Session

MAX_OPENED_STEPS = 5000
"""Maximum number of steps that one transaction opens."""
MAX_CACHED_STAGES = 1000

_stage_cache: dict[str, Stage] = {}
"""The most recently used stage of each workflow. All members of a group share one stage."""


@dataclass(slots=True)
class Opened:
    """The steps that a transaction has released.

    * ``queues``: the queues that now have due tasks.
    * ``more``: the workflows that have more steps to open.
    """

    queues: set[str] = field(default_factory=set)
    more: set[str] = field(default_factory=set)


def start(session: Session, params: Start, quota: Quota | None = None) -> list[Receipt]:
    """Store steps and their new stages."""
    caller, messages = session.caller, params.messages
    store = partial(publish, session, quota=quota) if caller is None else partial(publish_in_caller_transaction, caller)
    if messages[0].key is not None and messages[1:]:
        if session.shared and caller is None:
            session.lock_queues(sorted({message.queue for message in messages}))
        receipts = store(messages[:1])
        if receipts[0].duplicate:
            return receipts
        receipts += store(messages[1:])
    else:
        receipts = store(messages)
        if receipts[0].duplicate and messages[0].key is not None:
            return receipts
    firsts = [stage.first for stage in params.stages]
    existing_firsts = (
        {stage.first for stage in session.lock_stages(params.workflow, firsts)} if firsts and caller is None else ()
    )
    new = [stage for stage in params.stages if stage.first not in existing_firsts]
    session.add_stages(params.workflow, new, next_review(params.workflow, session.now()))
    return receipts


def count_ends(
    session: Session, queue_states: Mapping[int, QueueState], ends: Iterable[tuple[str, bool]], now: int, opened: Opened
) -> None:
    """Count finished steps, successful or not, and release the steps that waited for them."""
    by_workflow: dict[str, list[tuple[int, bool]]] = {}
    for task_id, succeeded in ends:
        by_workflow.setdefault(workflow_of(task_id), []).append((number_of(task_id), succeeded))
    for workflow, numbers in sorted(by_workflow.items()):
        if numbers[0][0] == 0 or any(number == 0 for number, _ in numbers):
            session.schedule_review(workflow, now)  # maintenance handles the steps that outlive the root
            numbers = [end for end in numbers if end[0]]
        if numbers:
            _count(session, queue_states, workflow, numbers, now, opened)


def _count(
    session: Session,
    queue_states: Mapping[int, QueueState],
    workflow: str,
    ends: Sequence[tuple[int, bool]],
    now: int,
    opened: Opened,
) -> None:
    ledger = _ledger(session, workflow, [number for number, _ in ends])
    if ledger is None:
        return
    before = {stage.first: (stage.size, stage.waits) for stage in ledger.stages}
    turns = [stage for number, succeeded in ends for stage in ledger.end(number, succeeded)]
    _write(session, workflow, ledger, before)
    if ledger.root.waits and any(ledger.blocks(number, succeeded) for number, succeeded in ends):
        session.schedule_review(workflow, now)
    for stage in turns:
        _open_steps(session, workflow, stage.first, stage.last, now, opened)
    if not ledger.root.waits:
        _open_root(session, queue_states, workflow, ledger.root.root or "", now, opened)


def count_again(session: Session, task_id: str) -> None:
    """Update the stages for a failed step that is requeued."""
    workflow, number = workflow_of(task_id), number_of(task_id)
    ledger = _ledger(session, workflow, [number]) if number else None
    if ledger is not None:
        before = {stage.first: (stage.size, stage.waits) for stage in ledger.stages}
        ledger.revive(number)
        _write(session, workflow, ledger, before)


def _ledger(session: Session, workflow: str, numbers: Sequence[int]) -> Ledger | None:
    """Lock and return the stages that these steps affect, or None if the workflow has been deleted."""
    firsts = {0}
    for number in numbers:
        stage = _stage_cache.get(workflow)
        if stage is None or not stage.first <= number <= stage.last:
            stage = session.stage_of(workflow, number)
            if stage is None:
                return None
            if len(_stage_cache) > MAX_CACHED_STAGES:
                _stage_cache.clear()
            _stage_cache[workflow] = stage
        firsts.update((stage.first, *(first for _, first in stage.opens)))
    stages = session.lock_stages(workflow, firsts)
    return Ledger(stages) if len(stages) == len(firsts) else None


def _write(session: Session, workflow: str, ledger: Ledger, before: Mapping[int, tuple[int, int]]) -> None:
    session.write_stages(
        workflow, [stage for stage in ledger.stages if before[stage.first] != (stage.size, stage.waits)]
    )


def counts_of(task_ids: Sequence[str]) -> list[StageCount] | None:
    """Return the stage counts for these steps' successes, or None if their stages are not cached.

    The cached fields of a stage are immutable, but other threads may replace the cache entry at any time.
    """
    steps: dict[str, list[int]] = {}
    for task_id in task_ids:
        steps.setdefault(workflow_of(task_id), []).append(number_of(task_id))
    counts = []
    for workflow, numbers in sorted(steps.items()):
        stage, ended = _stage_cache.get(workflow), len(numbers)
        if stage is None or not stage.first <= min(numbers) <= max(numbers) <= stage.last:
            return None
        if not all(fulfils(when, True) for when, _ in stage.opens):  # a skipped stage may need a review
            return None
        followers = Counter(first for _, first in stage.opens)
        counts += [
            StageCount(workflow, first, multiplier, ended) for first, multiplier in ((0, 1), *sorted(followers.items()))
        ]
    return counts


def let_go(session: Session, workflow: str, now: int, opened: Opened) -> bool:
    """Release the steps that a handler returned, and return whether any of them can run."""
    stages = session.lock_stages(workflow, [0])
    if not stages:
        return False
    _open_steps(session, workflow, 1, stages[0].size, now, opened)
    return stages[0].waits > 0


def unblock(session: Session, workflow: str, firsts: Sequence[int], now: int, opened: Opened) -> None:
    """Open the stages that begin with these steps, whatever they still wait for."""
    stages = session.lock_stages(workflow, [0, *firsts])
    if len(stages) == len({0, *firsts}):
        ledger = Ledger(stages)
        turns = ledger.unblock(firsts)
        session.write_stages(workflow, [ledger.root, *turns])
        for stage in turns:
            _open_steps(session, workflow, stage.first, stage.last, now, opened)


def open_left(session: Session, workflow: str, now: int, opened: Opened, *, wake_root: bool = False) -> None:
    """Open the steps that earlier transactions left. ``wake_root`` opens the root even while steps are live."""
    root = session.stage_of(workflow, 0)
    waiting = None if root is None or root.root is None else session.waiting_root(root.root)
    names = [waiting.queue] if waiting is not None and waiting.in_line else []
    with locked_queues(session, names) as locked_states:
        stages = session.lock_stages(workflow, [0])
        pending_steps = session.left_to_open(workflow)
        if pending_steps is not None:
            session.take_to_open(workflow, pending_steps[0])
            _open_steps(session, workflow, *pending_steps, now, opened)
        if stages and (wake_root or not stages[0].waits):
            queue_states = {queue_state.row.queue_id: queue_state for queue_state in locked_states.values()}
            _open_root(session, queue_states, workflow, stages[0].root or "", now, opened)


def _open_steps(session: Session, workflow: str, first: int, last: int, now: int, opened: Opened) -> None:
    tasks = session.waiting_steps(step_id(workflow, first), step_id(workflow, last), MAX_OPENED_STEPS)
    _open(session, tasks, now, opened)
    if len(tasks) == MAX_OPENED_STEPS and number_of(tasks[-1].id) < last:
        session.leave_to_open(workflow, number_of(tasks[-1].id) + 1, last)
        session.schedule_review(workflow, now)
        opened.more.add(workflow)


def _open_root(
    session: Session, queue_states: Mapping[int, QueueState], workflow: str, root: str, now: int, opened: Opened
) -> None:
    task = session.waiting_root(root)
    if task is None:
        return
    if not task.in_line:
        _open(session, [task], now, opened)
        return
    queue_state = next(
        (queue_state for queue_state in queue_states.values() if queue_state.row.name == task.queue), None
    )
    if queue_state is not None:
        _free_partition(session, queue_state, task, now, opened)
    elif session.shared:
        session.schedule_review(workflow, now)
        opened.more.add(workflow)
    else:
        with locked_queues(session, [task.queue]) as found:
            _free_partition(session, found[task.queue], task, now, opened)


def _free_partition(session: Session, queue_state: QueueState, task: WaitingTask, now: int, opened: Opened) -> None:
    """Unblock the ordered partition that waited with this task."""
    assert task.lane is not None
    queue_state.load_ids([task.lane])
    partition = queue_state.lane(task.lane)
    partition.blocked_until, partition.blocked_seq, partition.dirty = now, task.seq, True
    session.open_in_line(task.seq, now)
    opened.queues.add(task.queue)


def _open(session: Session, tasks: Sequence[WaitingTask], now: int, opened: Opened) -> None:
    if tasks:
        session.open_tasks([task.seq for task in tasks], now)
        opened.queues.update(task.queue for task in tasks)


def promote_opened(session: Session, queue_states: Iterable[QueueState], now: int, opened: Opened) -> None:
    """Promote the steps released in these queues, so that a claim in the same transaction can take them."""
    for queue_state in queue_states:
        if queue_state.row.name in opened.queues:
            queue_state.flush_partitions()
            queue_state.row.due_at = queue_state.row.unblock_at = now
            queue_state.promote(now, session.batch)
