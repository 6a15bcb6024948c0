"""The values of long tasks.

They are in a separate table that no operation on other tasks touches. The values of a task are deleted right after
its record. Maintenance also scans the table for values whose task was deleted in another way: with a retention of 0,
together with its queue, or by an older version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from taskmq._utils.clock import SECOND
from taskmq.errors import ConfigError, InvalidArgument, LeaseLost
from taskmq.message import Delivery
from taskmq.policy.checkpoints import COMPLETED, SENT, SUSPENDED, awaited_key, count_message
from taskmq.state import UNKNOWN
from taskmq.transport.checkpoints import Sent
from taskmq.transport.sql.constants import DUE, RUNNING
from taskmq.transport.sql.engine import Engine
from taskmq.transport.sql.operations.completion import OTHER_DATABASE, complete
from taskmq.transport.sql.operations.queue_state import QueueState, locked_queues
from taskmq.transport.sql.rows import TaskRow
from taskmq.transport.sql.session import Session

SCAN_INTERVAL = 60 * SECOND
"""The pause after a scan for the values of deleted tasks has reached the end of the table."""
SCAN_PAGE = 500
MOVE_GRACE = 3600 * SECOND
"""How long values that were moved here are kept if their task does not follow."""


class SqlCheckpoints:
    """``Checkpoints``, ``Completing`` and ``Delays`` for the SQL store."""

    _engine: Engine
    _scan_after = ""
    _scan_at = 0

    def save_checkpoints(self, delivery: Delivery, values: Mapping[str, str]) -> bool:
        """Store values under the delivery's lease."""
        return self._engine.write(lambda session: session.save_values(delivery, values))()

    def load_checkpoints(self, task_ids: Sequence[str], key: str | None = None) -> list[dict[str, str]]:
        """Return the values of each task."""
        found: dict[str, dict[str, str]] = {task_id: {} for task_id in task_ids}
        for task_id, name, data in self._engine.read(lambda queries: queries.checkpoints(task_ids, key)):
            found[task_id][name] = data
        return [found[task_id] for task_id in task_ids]

    def send_message(self, task_id: str, key: str, data: str) -> Sent:
        """Store a message, and make its task due if it waits for the message."""
        sent, woken = self._engine.write(lambda session: _send(session, task_id, key, data))
        if woken is not None:
            self._engine.signal([woken])
        return sent

    def end_delays(self, task_ids: Sequence[str]) -> list[bool]:
        """Make delayed tasks due now, each in a separate transaction."""
        queues = [self._engine.write(partial(_end_delay_of, task_id=task_id)) for task_id in task_ids]
        if woken := sorted({queue for queue in queues if queue is not None}):
            self._engine.signal(woken)
        return [queue is not None for queue in queues]

    def replace_checkpoints(self, queue: str, values: Mapping[str, Mapping[str, str]]) -> None:
        """Replace the values of tasks that are FAILED or do not exist."""
        if values:
            self._engine.write(lambda session: _replace(session, values), long=True)

    def complete_within(self, delivery: Delivery, result: str, connection: Any) -> bool:
        """Make the task succeed when the caller's transaction commits."""
        if connection is None:
            raise InvalidArgument(
                "complete() needs connection=, the connection or session of your open transaction. In Django, call it "
                "inside transaction.atomic() on the database that is also the store"
            )
        try:
            self._engine.within(connection, (), lambda session: complete(session, delivery, result))
        except LeaseLost:
            return False
        except ConfigError as error:
            self.load_checkpoints([delivery.id], COMPLETED)  # raises if the store itself lacks the table
            raise InvalidArgument(OTHER_DATABASE) from error
        return True

    def _delete_checkpoints(self, task_ids: Sequence[str]) -> None:
        """Delete the values of each of these tasks that no longer exists."""
        if task_ids:
            with suppress(ConfigError):  # an older database without the table
                self._delete_orphans(self._engine.read(lambda queries: queries.checkpoint_owners(task_ids)), UNKNOWN)

    def _scan_checkpoints(self) -> bool:
        """Delete the values of deleted tasks in the next page of the table. Return whether to continue now."""
        now = self._engine.clock.now()
        if self._scan_at - SCAN_INTERVAL <= now < self._scan_at:
            return False
        owners: dict[str, bool] = {}
        with suppress(ConfigError):  # an older database without the table
            owners = self._engine.read(lambda queries: queries.checkpoint_owners_after(self._scan_after, SCAN_PAGE))
        self._delete_orphans(owners, now)
        if len(owners) < SCAN_PAGE:
            self._scan_after, self._scan_at = "", now + SCAN_INTERVAL
            return False
        self._scan_after = max(owners)
        return not all(owners.values())

    def _delete_orphans(self, owners: Mapping[str, bool], now: int) -> None:
        if deleted := sorted(task_id for task_id, exists in owners.items() if not exists):
            self._engine.write(lambda session: session.delete_orphaned_values(deleted, now), long=True)


def _send(session: Session, task_id: str, key: str, data: str) -> tuple[Sent, str | None]:
    """Store a message. Return the result, and the task's queue if the task has become due."""
    found = session.unfinished([task_id]).get(task_id)
    if found is not None:
        seq, queue = found
        with locked_queues(session, [queue], seqs=[seq], new=False) as queue_states:
            for task in session.tasks_by_seq([seq], lock=True):  # it may have finished in the meantime
                values = session.read_values(task_id, [key, SENT, SUSPENDED])
                if key in values:
                    return Sent("exists", values[key]), None
                sent = count_message(values.get(SENT), data)
                if sent is None:
                    return Sent("full"), None
                session.write_values(task_id, {key: data, SENT: sent})
                woken = awaited_key(values, task.epoch) == key and _end_delay(session, queue_states[queue], task)
                return Sent("stored"), queue if woken else None
    if not session.tasks_by_id([task_id]):
        return Sent("missing"), None
    existing = session.read_values(task_id, [key]).get(key)
    return Sent("finished" if existing is None else "exists", existing), None


def _end_delay_of(session: Session, task_id: str) -> str | None:
    """Make a task due now. Return its queue, or None if it was not delayed."""
    found = session.unfinished([task_id]).get(task_id)
    if found is None:
        return None
    seq, queue = found
    with locked_queues(session, [queue], seqs=[seq], new=False) as queue_states:
        tasks = session.tasks_by_seq([seq], lock=True)  # it may have finished in the meantime
        return queue if any(_end_delay(session, queue_states[queue], task) for task in tasks) else None


def _end_delay(session: Session, queue_state: QueueState, task: TaskRow) -> bool:
    """Make a task due now. Return False if it is not delayed, or waits for workflow steps."""
    now = session.now()
    if task.state == RUNNING or not now < max(task.available_at, task.retry_at or 0) < UNKNOWN:
        return False
    if task.state == DUE:
        session.make_due(task.seq, now)
        queue_state.flush_partitions()
        queue_state.row.due_at = now
        queue_state.promote(now, session.batch)
        return True
    session.open_in_line(task.seq, now)  # the task is in the ready list of an ordered partition that it blocks
    queue_state.load_ids([task.lane])
    partition = queue_state.lane(task.lane)
    if partition.blocked_seq == task.seq:
        partition.blocked_until, partition.blocked_seq, partition.dirty = None, None, True
        queue_state.update_eligibility(partition)
    return True


def _replace(session: Session, values: Mapping[str, Mapping[str, str]]) -> None:
    task_ids = sorted(values)
    failed, known = session.lock_failed(task_ids), session.known_ids(task_ids)
    chosen = [task_id for task_id in task_ids if task_id in failed or task_id not in known]
    session.clear_values(chosen)
    for task_id in chosen:
        session.write_values(task_id, values[task_id], None if task_id in known else session.now() + MOVE_GRACE)
