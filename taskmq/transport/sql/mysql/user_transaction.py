"""Enqueueing in the caller's transaction on MySQL or MariaDB.

The caller's connection may return dictionaries, lack multi-statement support, or have a ``sql_mode`` that changes the
meaning of quotes and empty strings. Statements therefore run one by one on separate cursors inside a savepoint, and an
incompatible mode is replaced temporarily.

At REPEATABLE READ, locking a missing row locks the gap and blocks other inserts. With ``innodb_snapshot_isolation``,
locking a row that changed after the snapshot rolls back the whole transaction. This module therefore locks only guards
(session.py) that exist and are visible to the transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from taskmq.errors import InvalidArgument
from taskmq.transport.sql.constants import COUNT_QUEUED
from taskmq.transport.sql.mysql import statements
from taskmq.transport.sql.mysql.dialect import numbers
from taskmq.transport.sql.mysql.drivers import MysqlCursor
from taskmq.transport.sql.mysql.packet import Sent
from taskmq.transport.sql.mysql.session import NEW_QUEUES_GUARD, MysqlSession
from taskmq.transport.sql.mysql.settings import MODE, Settings
from taskmq.transport.sql.networked.session import LONG_SLOTS
from taskmq.transport.sql.rows import KeyRow, NewTask
from taskmq.transport.sql.session import InsertAll, OwnTransactions, Session

_HARMLESS = frozenset((*MODE.split(","), "STRICT_TRANS_TABLES", "ONLY_FULL_GROUP_BY", "NO_AUTO_CREATE_USER", ""))
_SET_MODE = "SET SESSION sql_mode=%s"


@contextmanager
def within(cursor: MysqlCursor, settings: Settings) -> Iterator[None]:
    """Open a savepoint in the caller's transaction, with a ``sql_mode`` that suits the store's statements."""
    with cursor:
        cursor.execute("SELECT DATABASE(), @@sql_mode")
        database, mode = cursor.fetchone() or ("", "")
        if database != settings.database:
            raise InvalidArgument(f"the connection is to {database}, and the tasks are in {settings.server_name}")
        incompatible = "STRICT_" not in mode or not _HARMLESS.issuperset(mode.split(","))
        cursor.execute("SAVEPOINT taskmq")
        try:
            if incompatible:
                cursor.execute(_SET_MODE, (MODE,))
            yield
        except BaseException:
            with suppress(
                settings.driver.error
            ):  # the server may have rolled back the whole transaction, including the savepoint
                cursor.execute("ROLLBACK TO SAVEPOINT taskmq")
            raise
        finally:
            if incompatible:
                cursor.execute(_SET_MODE, (mode,))
        cursor.execute("RELEASE SAVEPOINT taskmq")


class CallerSession(MysqlSession):
    """A session that enqueues in the caller's transaction."""

    def __init__(self, cursor: MysqlCursor, namespace: str, own_transactions: OwnTransactions) -> None:
        super().__init__(cursor, namespace, (), None)
        self.own_transactions = own_transactions
        self.caller = self
        self.on_commit: Callable[[], None] | None = None
        self.insert_all: InsertAll | None = None

    def _exchange(self, pending: Sequence[Sent]) -> None:
        for sent in pending:
            super()._exchange([sent])

    def keep_queues(self, names: Sequence[str]) -> None:
        """Take shared locks on these queues' guards, using the common guard for queues newer than the snapshot."""
        guard_names = {*names, NEW_QUEUES_GUARD}
        missing = guard_names - self.own_transactions.read_committed(lambda session: _ours(session).guards(guard_names))
        if missing:
            self.own_transactions.write(lambda session: _ours(session).add_guards(missing))
        seen = {row[0] for row in self._one_by_one(statements.GUARD_SEEN, guard_names)}
        self._one_by_one(statements.GUARD_KEPT, {name if name in seen else NEW_QUEUES_GUARD for name in names})

    def _one_by_one(self, statement: str, names: Collection[str]) -> list[tuple[Any, ...]]:
        """Select each guard separately. With IN, a small table is scanned and all its rows are locked."""
        values = [value for name in sorted(names) for value in (self.namespace, name)]
        return self._rows(" UNION ALL ".join([statement] * len(names)), values) if names else []

    def append_tasks(self, rows: Sequence[NewTask]) -> None:
        """Insert tasks, and choose a delta slot for their counts that no recent transaction has used."""
        super().append_tasks(rows)
        self.slots = [LONG_SLOTS[(rows[0].seq or 0) % len(LONG_SLOTS)]]

    def count_waiting(self, handler_ids: Sequence[int]) -> int:
        """Return the number of these handlers' ready or scheduled tasks.

        Their queue is locked, so any uncommitted rows belong to this transaction. The count uses a dirty read on
        another connection, because a locking read here would lock gaps that other transactions insert into.
        """
        self.send()
        query = statements.WAITING.format(numbers(handler_ids), numbers(COUNT_QUEUED))

        def count(session: Session) -> int:
            ours = _ours(session)
            ours._defer(statements.UNCOMMITTED)
            return sum(row[0] for row in ours._rows(query))

        return self.own_transactions.read_committed(count)

    def add_keys(self, rows: Sequence[KeyRow]) -> int:
        """Take the free keys and return how many."""
        added = self._defer_insert(statements.ADD_KEYS, sorted(rows))
        self.send()
        return added.rowcount


def _ours(session: Session) -> MysqlSession:
    assert isinstance(session, MysqlSession)
    return session
