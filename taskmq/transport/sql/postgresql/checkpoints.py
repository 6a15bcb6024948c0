"""PostgreSQL's part of completing a task in the caller's transaction (operations/completion.py).

Other transactions cannot see an uncommitted row, so the caller's transaction also holds an advisory lock for the task.
"""

from __future__ import annotations

import hashlib

from taskmq.transport.sql.networked.session import NetworkedSession

LOCK = "SELECT pg_advisory_xact_lock_shared(:key::bigint)"
IS_LOCKED = "SELECT 1 WHERE NOT pg_try_advisory_xact_lock(:key::bigint)"


class PgCheckpoints(NetworkedSession):
    """A session mixin for completions."""

    def add_completion(self, task_id: str, result: str) -> bool:
        self.execute(LOCK, key=_lock_key(task_id))
        return super().add_completion(task_id, result)

    def is_completing(self, task_id: str) -> bool:
        return bool(self.query(IS_LOCKED, key=_lock_key(task_id)))


def _lock_key(task_id: str) -> int:
    return int.from_bytes(hashlib.blake2b(task_id.encode(), digest_size=8, person=b"taskmq").digest(), signed=True)
