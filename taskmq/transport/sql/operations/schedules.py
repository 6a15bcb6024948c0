"""Write schedules and enqueue their tasks.

A schedule's row is always locked before any queue.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from taskmq.message import Message
from taskmq.transport.scheduling import DueSchedules, LookForDue, ScheduleRow, WriteSchedule
from taskmq.transport.sql.operations.publish import publish
from taskmq.transport.sql.operations.quotas import of_submits

if TYPE_CHECKING:
    from taskmq.transport.sql.engine import Engine
    from taskmq.transport.sql.session import Session
    from taskmq.transport.sql.statements.queries import Queries


def write_schedules(session: Session, writes: Sequence[WriteSchedule], enforced: Collection[str] = ()) -> list[bool]:
    """Apply the writes whose revision still matches, and enqueue their messages within the ``enforced`` quotas."""
    quota = of_submits(session, enforced) if any(write.messages for write in writes) else None
    stored = session.lock_schedules(sorted(write.name for write in writes))
    new = {write.name: write.row for write in writes if write.seen is None and write.row and write.name not in stored}
    for added_row in new.values():
        session.add_schedule(added_row)
    added = session.lock_schedules(sorted(new)) if new else {}
    done: list[bool] = []
    messages: list[Message] = []
    for write in writes:
        row = write.row
        if write.seen is None:
            fresh = row is not None and added.get(write.name) == row.revision
        else:
            fresh = stored.get(write.name) == write.seen
            if fresh and row is not None:
                session.write_schedule(row)
            elif fresh:
                session.delete_schedule(write.name)
        done.append(fresh)
        messages += write.messages if fresh else ()
    if messages:
        publish(session, messages, quota)
    return done


class SqlSchedules:
    """``Scheduling`` over the table."""

    _engine: Engine
    _enforced: Collection[str]

    def write_schedules(self, writes: Sequence[WriteSchedule]) -> list[bool]:
        """Apply the writes whose revision still matches, and enqueue their messages."""
        done = self._engine.write(lambda session: write_schedules(session, writes, self._enforced))
        queues = {message.queue for write in writes for message in write.messages}
        if queues:
            self._engine.signal(queues)
        return done

    def schedules(self, names: Sequence[str] = ()) -> list[ScheduleRow]:
        return self._engine.read(lambda queries: queries.schedules(names))

    def schedule_names(self) -> list[str]:
        return self._engine.read(lambda queries: queries.schedule_names())

    def due_schedules(self, params: LookForDue) -> DueSchedules:
        now = self._engine.clock.now()

        def read_due(queries: Queries) -> DueSchedules:
            return queries.due_schedules(now, now - params.late, now + params.horizon, params.limit)

        return self._engine.read(read_due)
