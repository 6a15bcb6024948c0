"""Read waiting tasks and their idempotency keys, to move them to another store."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from taskmq._utils.durations import Moment
from taskmq.message import Message, Origin
from taskmq.queue import Partition
from taskmq.transport.limit_encoding import part
from taskmq.transport.sql.constants import RUNNING
from taskmq.transport.transfer import key_fields, tags_of

COLUMNS = (
    *("seq", "id", "handler", "version", "body", "priority", "available_at", "code", "pweight", "pmax", "key_mode"),
    *("expires_at", "deadline_at", "max_attempts", "limit_key", "limit_n", "retention", "tags", "created_at", "epoch"),
    "attempts",
)
WAITING = f"""
SELECT {", ".join(f"t.{name}" for name in COLUMNS)}, q.name, k.idem_key, k.digest, k.expires_at
FROM taskmq_tasks t JOIN taskmq_queues q ON q.queue_id=t.queue_id
LEFT JOIN taskmq_keys k ON k.queue_id=t.queue_id AND k.idem_key=t.idem_key AND k.task_id=t.id
WHERE t.seq>:after AND t.state<>{RUNNING} AND q.namespace=:namespace AND q.name IN @queues
ORDER BY t.seq LIMIT :limit
"""
NAMES = (*COLUMNS, "queue", "key", "digest", "until")


def message(row: Mapping[str, Any], now: int) -> Message:
    """Return the message that recreates a task. ``row`` is keyed by NAMES."""
    return Message(
        id=row["id"],
        queue=row["queue"],
        handler=row["handler"],
        version=row["version"] or "",
        body=row["body"].encode(),
        priority=row["priority"],
        run_after=Moment(row["available_at"], relative=False),
        partition=None if row["code"] is None else Partition(row["code"], row["pweight"], row["pmax"]),
        expires=_absolute_moment(row["expires_at"]),
        deadline=_absolute_moment(row["deadline_at"]),
        max_attempts=row["max_attempts"],
        limit=None if row["limit_key"] is None else part(row["limit_key"], row["limit_n"]),
        retention=row["retention"],
        tags=tags_of(row["tags"]),
        origin=Origin(row["created_at"], row["epoch"], row["attempts"], row["digest"]),
        **key_fields(row["key"], row["key_mode"], row["until"], now),
    )


def _absolute_moment(us: int | None) -> Moment | None:
    return None if us is None else Moment(us, relative=False)
