"""Delete finished tasks, together with their counts and any idempotency keys that have no TTL of their own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from taskmq.transport.sql.constants import COUNT_DEAD, FAILED, KEY_WITH_TTL
from taskmq.transport.sql.rows import CountRow, Record
from taskmq.transport.sql.session import Session


def delete_old(session: Session, limit: int) -> tuple[list[str], bool]:
    """Delete up to ``limit`` expired rows of each kind. Return the deleted tasks' ids, and whether more remain."""
    now = session.now()
    records = session.take_old_records(now, limit)
    forget(session, records)
    keys = session.delete_old_keys(now, limit)
    session.delete_old_workers(now)
    session.fold_deltas(limit)
    return [record.id for record in records], max(len(records), keys) >= limit


def forget(session: Session, records: Sequence[Record]) -> None:
    """Release the keys and update the counts of deleted records, without locking their queues."""
    session.free_keys(
        sorted(
            (record.queue_id, record.idem_key, record.id)
            for record in records
            if record.idem_key is not None and record.key_mode != KEY_WITH_TTL
        )
    )
    dead = Counter((record.handler_id, record.priority) for record in records if record.state == FAILED)
    session.add_deltas([CountRow(handler, COUNT_DEAD, priority, -n) for (handler, priority), n in sorted(dead.items())])
