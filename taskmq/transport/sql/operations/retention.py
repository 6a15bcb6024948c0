"""Delete finished tasks, together with their counts and any idempotency keys that have no separate TTL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from taskmq.transport.sql.constants import COUNT_DEAD, FAILED, KEY_WITH_TTL
from taskmq.transport.sql.rows import CountRow, Record
from taskmq.transport.sql.session import Session
from taskmq.transport.sql.statements.fragments import in_namespace

_RECORD = "h.id, h.queue_id, h.idem_key, h.key_mode, h.handler_id, h.priority, h.state"
OLD_RECORDS = f"""
SELECT {_RECORD} FROM taskmq_history h WHERE delete_at<=:now ORDER BY delete_at LIMIT :limit
"""
RECORDS = f"""
SELECT {_RECORD} FROM taskmq_history h
WHERE h.id IN @ids AND {in_namespace("h")} ORDER BY h.id
"""
DELETE_RECORDS = "DELETE FROM taskmq_history WHERE id IN @ids"
DELETE_WORKERS = "DELETE FROM taskmq_workers WHERE expires_at<=:now"


def delete_old(session: Session, limit: int) -> tuple[list[str], bool]:
    """Delete up to ``limit`` expired rows of each kind. Return the deleted tasks' ids, and whether more remain."""
    now = session.now()
    records = _delete(session, session.query(OLD_RECORDS + session.dialect.skip, now=now, limit=limit))
    keys = session.delete_old_keys(now, limit)
    session.execute(DELETE_WORKERS, now=now)
    session.fold_deltas(limit)
    return [record.id for record in records], max(len(records), keys) >= limit


def delete_records(session: Session, task_ids: Sequence[str]) -> int:
    """Delete these finished tasks, and return how many this transaction deleted."""
    return len(_delete(session, session.query(RECORDS + session.dialect.lock, ids=task_ids)))


def _delete(session: Session, rows: Sequence[tuple[Any, ...]]) -> list[Record]:
    """Delete locked records, release their keys and update their counts, without locking their queues."""
    records = [Record(*row) for row in rows]
    if records:
        session.execute(DELETE_RECORDS, ids=[record.id for record in records])
    session.free_keys(
        sorted(
            (record.queue_id, record.idem_key, record.id)
            for record in records
            if record.idem_key is not None and record.key_mode != KEY_WITH_TTL
        )
    )
    dead = Counter((record.handler_id, record.priority) for record in records if record.state == FAILED)
    session.add_deltas([CountRow(handler, COUNT_DEAD, priority, -n) for (handler, priority), n in sorted(dead.items())])
    return records
