"""Operator actions on tasks, partitions and dead letters. Each is a short transaction on locked queues.

A *dead letter* is the record of a failed task in ``taskmq_history``, and a *replay* moves it back to a queue. In a
queue with ``on_dead="hold"``, a dead task *holds* its ordered partition (``held_by``): no later task starts until an
operator replays, skips or deletes the dead one. A partition's *head* is its first task, and its ``code`` is its name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from taskmq._utils.ids import is_step
from taskmq.policy import partition_settings
from taskmq.policy.claim import UNPARTITIONED
from taskmq.policy.order import SEQ, sort_key
from taskmq.policy.partition_settings import RateSetting
from taskmq.queue import Partition
from taskmq.state import TaskState
from taskmq.transport.common.limit_encoding import part
from taskmq.transport.protocols.aborted import SKIPPED
from taskmq.transport.sql.constants import CANCELLED, COUNT_DEAD, COUNT_READY, FAILED, KEY_WITH_TTL, RUNNING, SUCCEEDED
from taskmq.transport.sql.operations.idempotency import expired_keys, holders_of
from taskmq.transport.sql.operations.leases import drop
from taskmq.transport.sql.operations.locking import locked_queues
from taskmq.transport.sql.operations.lookup import locate_unfinished
from taskmq.transport.sql.operations.queue_state import QueueState
from taskmq.transport.sql.operations.retention import DELETE_RECORDS, delete_records
from taskmq.transport.sql.operations.workflows import count_again
from taskmq.transport.sql.rows.columns import HISTORY_COLUMNS, column_list, columns_of
from taskmq.transport.sql.rows.partitions import PartitionRow
from taskmq.transport.sql.rows.queues import QueueRow
from taskmq.transport.sql.rows.tasks import DeadLetter, KeyRow, Position, TaskRow, declared_by
from taskmq.transport.sql.session import Session
from taskmq.transport.sql.statements.fragments import (
    in_namespace,
)

REQUEST_CANCEL = "UPDATE taskmq_tasks SET cancel_requested=1 WHERE seq=:seq"
DEAD_QUEUES = f"""
SELECT DISTINCT q.name FROM taskmq_history h JOIN taskmq_queues q USING (queue_id)
WHERE h.id IN @ids AND h.state={FAILED} AND {in_namespace("h")}
"""
DEAD_LETTER = f"""
SELECT {column_list(columns_of(DeadLetter), queue="q.name", queue_id="h.queue_id")}
FROM taskmq_history h JOIN taskmq_queues q USING (queue_id) WHERE h.id=:id AND h.state<>{SUCCEEDED}
  AND {in_namespace("h")}
"""
_REVIVED_COLUMNS = (*(name for name in HISTORY_COLUMNS if name not in ("progress", "worker")), "attempt_log")
_REVIVED_VALUES = column_list(
    _REVIVED_COLUMNS,
    seq=":seq",
    queue_id=":queue",
    aging_us=":aging",
    available_at=":available_at",
    replays="replays+1",
    handler_id=":handler",
)
REVIVE = f"""
INSERT INTO taskmq_tasks(state, lane, {column_list(_REVIVED_COLUMNS)})
SELECT :state, :lane, {_REVIVED_VALUES} FROM taskmq_history WHERE id=:id
"""
HELD_PARTITIONS = f"""
SELECT held_by, q.name, f.code FROM taskmq_history h JOIN taskmq_flows f ON f.queue_id=h.queue_id AND f.code=h.code
JOIN taskmq_queues q ON q.queue_id=h.queue_id WHERE h.id IN @ids AND held_by=h.id AND {in_namespace("h")}
"""


def cancel(session: Session, task_ids: Sequence[str]) -> dict[str, TaskState]:
    """Cancel waiting tasks and ask running ones to stop. Return the new state of each unfinished task."""
    waiting = locate_unfinished(session, task_ids)
    if not waiting:
        return {}
    states: dict[str, TaskState] = {}
    with locked_queues(session, {queue for _, queue in waiting.values()}) as queue_states:
        tasks = session.tasks_by_seq([seq for seq, _ in waiting.values()])  # some may have finished in the meantime
        for task in tasks:
            if task.state == RUNNING:
                session.execute(REQUEST_CANCEL, seq=task.seq)
                states[task.id] = TaskState.RUNNING
        states.update((task.id, TaskState.CANCELLED) for task in drop_waiting(session, queue_states, tasks))
    return states


def drop_waiting(
    session: Session, queue_states: Mapping[str, QueueState], tasks: Sequence[TaskRow], **why: str
) -> list[TaskRow]:
    """Cancel and return those of these tasks that are waiting."""
    done: list[TaskRow] = []
    for queue_state in queue_states.values():
        waiting_tasks = [task for task in tasks if task.queue_id == queue_state.row.queue_id and task.state != RUNNING]
        if waiting_tasks:
            drop(session, queue_state, waiting_tasks, CANCELLED, session.now(), **why)
        done += waiting_tasks
    return done


def replay(session: Session, task_ids: Sequence[str], queue: str | None) -> list[bool]:
    """Requeue dead letters in ``queue`` or their original queue. Return False for each task that is not dead."""
    original_queues = {row[0] for row in session.query(DEAD_QUEUES, ids=task_ids)}
    # create the target only if there is a task to replay
    _lock(session, original_queues if queue is None or not original_queues else {*original_queues, queue})
    return [_replay(session, task_id, queue) for task_id in task_ids]


def _replay(session: Session, task_id: str, queue: str | None) -> bool:
    dead = lock_dead_letter(session, task_id)
    if dead is None or dead.state != FAILED:
        return False
    target = queue or dead.queue
    with locked_queues(session, [dead.queue, target]) as queue_states:
        now = session.now()
        partition = None if dead.code is None or target != dead.queue else _partition(queue_states[target], dead.code)
        if partition is not None and partition.held_by == task_id:  # the tasks behind it must not overtake it
            partition.held_by, partition.dirty = None, True
            position = dead.seq, dead.available_at
        else:
            lift_hold(queue_states[dead.queue], dead.code, task_id)
            position = session.next_seqs(1)[0], now
        queue_states[dead.queue].count(dead.handler_id, dead.priority, out=COUNT_DEAD)
        enter_again(session, queue_states[target], task_id, dead, *position)
        if target != dead.queue and dead.idem_key is not None and dead.key_mode != KEY_WITH_TTL:
            session.free_keys([(dead.queue_id, dead.idem_key, task_id)])
        take_key(session, queue_states[target], task_id, dead, now)
    return True


def lock_dead_letter(session: Session, task_id: str) -> DeadLetter | None:
    """Lock and return the record of a task that has finished without success."""
    rows = session.query(DEAD_LETTER + session.dialect.lock, id=task_id)
    return DeadLetter(*rows[0]) if rows else None


def move_from_history(
    session: Session, task_id: str, seq: int, queue: QueueRow, position: Position, available_at: int
) -> None:
    """Move a task's row from the history back to a queue, with a new retry budget."""
    session.execute(
        REVIVE,
        id=task_id,
        seq=seq,
        queue=queue.queue_id,
        aging=queue.aging_us,
        lane=position.lane,
        state=position.state,
        handler=position.handler_id,
        available_at=available_at,
    )
    session.execute(DELETE_RECORDS, ids=[task_id])


def enter_again(
    session: Session, queue_state: QueueState, task_id: str, dead: DeadLetter, seq: int, available_at: int
) -> None:
    """Move a task from the history to its ready list, with a new retry budget."""
    if is_step(task_id):
        count_again(session, task_id)
    if dead.code is not None:
        queue_state.load_codes([dead.code] if dead.customer is None else [dead.code, dead.customer])
    partition = queue_state.partition_for(dead.code or UNPARTITIONED, seq)
    limit = None if dead.limit_key is None else part(dead.limit_key, dead.limit_n)
    handler_id = queue_state.handler(dead.handler, dead.version, limit is not None)
    key = (*sort_key(queue_state.row.aging_us, dead.priority, available_at, seq), handler_id)
    queue_state.count(handler_id, dead.priority, into=COUNT_READY)
    state = queue_state.enter(partition, key, declared_by(dead), limit, customer=dead.customer)
    move_from_history(
        session,
        task_id,
        seq,
        queue_state.row,
        Position(queue_state.lane_of(partition, handler_id), state, handler_id),
        available_at,
    )


def take_key(session: Session, queue_state: QueueState, task_id: str, dead: DeadLetter, now: int) -> None:
    """Give a replayed task its idempotency key back, unless another task has taken the key since."""
    if dead.idem_key is None or dead.key_mode == KEY_WITH_TTL:
        return
    key_id = (queue_state.row.queue_id, dead.idem_key)
    key_rows = session.find_keys([key_id])
    if not holders_of(key_rows, now):
        session.free_keys(expired_keys(key_rows, now))
        session.write_keys([KeyRow(*key_id, task_id, dead.digest or "", None)])


def lift_hold(queue_state: QueueState, code: str | None, task_id: str) -> None:
    """Release the partition if this dead task is holding it."""
    partition = None if code is None else _partition(queue_state, code)
    if partition is not None and partition.held_by == task_id:
        partition.held_by, partition.dirty = None, True
        queue_state.update_eligibility(partition)


def purge(session: Session, task_ids: Sequence[str]) -> int:
    """Delete the records of finished tasks, and release any partitions that they hold."""
    held_partitions = {task_id: (queue, code) for task_id, queue, code in session.query(HELD_PARTITIONS, ids=task_ids)}
    if held_partitions:
        with locked_queues(session, {queue for queue, _ in held_partitions.values()}) as queue_states:
            for task_id, (queue, code) in held_partitions.items():
                lift_hold(queue_states[queue], code, task_id)
    deleted_count = delete_records(session, task_ids)
    session.delete_unused_names()  # a limit key or a partition may name the customer who is being erased
    return deleted_count


def pause_partition(session: Session, queue: str, code: str, paused: bool) -> None:
    """Stop or resume claims from a partition, even one that currently has no tasks."""
    with locked_queues(session, [queue]) as queue_states:
        queue_state = queue_states[queue]
        partition = _partition(queue_state, code)
        if partition is None and paused:
            partition = queue_state.partition_for(code, session.spare_flow_id())
        if partition is not None:
            queue_state.recall(partition, is_forced=False)
            partition.paused, partition.dirty = int(paused), True
            queue_state.recheck_fronts(partition)
            queue_state.update_eligibility(partition)


def change_partition(
    session: Session,
    queue: str,
    code: str,
    weight: int | None,
    max_running: int | None,
    declared: Partition | None,
    rate: RateSetting,
) -> bool:
    """Change the given settings of a partition. Return False if it is not live and ``declared`` is None."""
    with locked_queues(session, [queue], new=declared is not None) as queue_states:
        partition = _partition(queue_states[queue], code) if queue in queue_states else None
        if partition is None and declared is not None:
            partition = queue_states[queue].partition_for(code, session.spare_flow_id())
            partition_settings.apply_declaration(partition, declared)
        if partition is not None:
            partition_settings.apply_override(partition, weight, max_running, rate)
            partition.end_idle_block()
            partition.dirty = True
            queue_states[queue].recheck_fronts(partition)
            queue_states[queue].update_eligibility(partition)
    return partition is not None


def reset_partition(session: Session, queue: str, code: str) -> bool:
    """Restore the settings that a partition's tasks have declared. Return False if it has no others."""
    with locked_queues(session, [queue], new=False) as queue_states:
        partition = _partition(queue_states[queue], code) if queue in queue_states else None
        is_reset = partition is not None and partition_settings.reset_overrides(partition)
        if partition is not None and is_reset:
            partition.end_idle_block()
            partition.dirty = True
            queue_states[queue].recheck_fronts(partition)
            queue_states[queue].update_eligibility(partition)
    return is_reset


def release_partition(session: Session, queue: str, code: str) -> bool:
    """Retry the dead head of a held partition in its original position."""
    with locked_queues(session, [queue]) as queue_states:
        queue_state = queue_states[queue]
        partition = _partition(queue_state, code)
        if partition is None or partition.held_by is None:
            return False
        dead = lock_dead_letter(session, partition.held_by)
        task_id, partition.held_by, partition.dirty = partition.held_by, None, True
        if dead is not None:
            queue_state.count(dead.handler_id, dead.priority, out=COUNT_DEAD)
            enter_again(session, queue_state, task_id, dead, dead.seq, dead.available_at)
            take_key(session, queue_state, task_id, dead, session.now())
        else:
            queue_state.update_eligibility(partition)
    return True


def skip_head(session: Session, queue: str, code: str) -> bool:
    """Let an ordered partition continue without its head."""
    with locked_queues(session, [queue]) as queue_states:
        queue_state = queue_states[queue]
        partition = _partition(queue_state, code)
        if partition is not None:
            queue_state.recall(partition)
        head = None if partition is None else partition.first_waiting()
        if partition is None or partition.running_count or not (partition.held_by or head):
            return False
        if partition.held_by is None and head is not None:
            partition.blocked_until = partition.blocked_seq = None
            tasks = session.tasks_by_seq([head[SEQ]])
            drop(session, queue_state, tasks, FAILED, session.now(), reason="skipped", error=SKIPPED)
        partition.held_by, partition.dirty = None, True
        queue_state.update_eligibility(partition)
    return True


def _lock(session: Session, queues: Iterable[str]) -> None:
    """Lock in advance all queues that an operation will open one by one, to preserve the lock order."""
    names = sorted(set(queues))
    if session.shared and names:
        session.lock_queues(names)


def _partition(queue_state: QueueState, code: str) -> PartitionRow | None:
    """Return the partition, or None if it does not exist."""
    queue_state.load_codes([code])
    partition = queue_state.by_code.get(code)
    return None if partition is None or partition.is_deleted else partition
