"""Detect an old snapshot, choose the form of the statements (variants.py), and decide when to write bookmarks.

All of this runs behind a transaction's COMMIT, in the same round trip and outside the queue's lock.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Sequence

from taskmq.transport.sql.postgresql.bookmarks import DELETE_BOOKMARKS, WRITE_BOOKMARKS
from taskmq.transport.sql.postgresql.deleted_partitions import DELETE_RECORDS
from taskmq.transport.sql.postgresql.pipeline import Sent
from taskmq.transport.sql.postgresql.statements import DELETE_IDLE_LIMITS, LOCK_LIMITS
from taskmq.transport.sql.postgresql.variants import Mode
from taskmq.transport.sql.schema.postgresql_bookmarks import IS_USABLE

CHECK_INTERVAL, TRANSACTIONS_PER_CHECK = 0.5, 16
"""The minimum seconds and transactions between two checks. A snapshot that both checks see counts as old."""
MIN_AGE, MIN_AGE_AT_START = 32, 500
"""The age in transactions below which no snapshot counts as old, and the same for a process's first check."""
TRANSACTIONS_PER_BOOKMARK = 12

# A session without a database sends WAL to a replica, whose snapshots it reports under hot_standby_feedback.
OLDEST_SNAPSHOT = f"""
SELECT txid_snapshot_xmax(txid_current_snapshot()), CASE WHEN {IS_USABLE} THEN greatest(0,
  (SELECT max(age(xmin)) FROM pg_get_replication_slots()),
  (SELECT max(age(transaction)) FROM pg_prepared_xacts WHERE database=current_database()),
  (SELECT max(greatest(age(backend_xmin), age(backend_xid))) FROM pg_stat_get_activity(NULL)
    WHERE datid IS NULL OR datid=(SELECT oid FROM pg_database WHERE datname=current_database()))) END
"""
"""Returns the next transaction id, and the oldest snapshot's age in transactions, or NULL without bookmarks."""


class SnapshotMonitor:
    """What one store knows about old snapshots. Its connections share it, and a race between them costs only time."""

    def __init__(self) -> None:
        self.mode = Mode.UNSTAMPED
        self._has_obsolete_bookmarks = False
        self._check_at, self._transactions_until_check = 0.0, 0
        self._last_next_id: int | None = None
        self._transaction_counts: Counter[str] = Counter()

    def statements_after_commit(self, namespace: str, queues: Collection[str], begin: Sequence[str]) -> list[Sent]:
        """Count a transaction on these queues, and return the statements to send behind it."""
        statements: list[Sent] = []
        if self.mode is Mode.VARIANTS:
            names = [name for name in sorted(queues) if not self._transaction_counts[name] % TRANSACTIONS_PER_BOOKMARK]
            self._transaction_counts.update(queues)
            if names:
                statements = [Sent(statement, ()) for statement in begin]
                statements += [Sent(WRITE_BOOKMARKS, {"namespace": namespace, "names": names}), Sent("COMMIT", ())]
        elif self._has_obsolete_bookmarks:
            self._has_obsolete_bookmarks = False
            statements = [Sent(statement, ()) for statement in (DELETE_BOOKMARKS, DELETE_RECORDS, *begin)]
            statements += [Sent(LOCK_LIMITS, (namespace,)), Sent(DELETE_IDLE_LIMITS, (namespace,)), Sent("COMMIT", ())]
        self._transactions_until_check -= 1
        if self._transactions_until_check <= 0 and time.monotonic() >= self._check_at:
            self._check_at, self._transactions_until_check = time.monotonic() + CHECK_INTERVAL, TRANSACTIONS_PER_CHECK
            statements.append(Sent(OLDEST_SNAPSHOT, ()))
        return statements

    def record(self, statements: Sequence[Sent]) -> None:
        """Read the results of the statements from ``statements_after_commit``."""
        if any(sent.failed for sent in statements):
            self.mode = Mode.UNSTAMPED
        elif statements[-1].statement is OLDEST_SNAPSHOT and hasattr(statements[-1], "rows"):
            self._choose_mode(*statements[-1].rows[0])

    def _choose_mode(self, next_id: int, age: int | None) -> None:
        min_age = MIN_AGE_AT_START if self._last_next_id is None else max(MIN_AGE, next_id - self._last_next_id)
        mode = Mode.UNSTAMPED if age is None else Mode.VARIANTS if age > min_age else Mode.STAMPED
        if self.mode is Mode.VARIANTS and mode is Mode.STAMPED:
            self._has_obsolete_bookmarks = True
            self._transaction_counts.clear()
        self.mode, self._last_next_id = mode, next_id
