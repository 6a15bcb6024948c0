"""A user's transaction on MySQL or MariaDB.

The user's connection is as its owner has set it up: its rows may be dictionaries, it may know no packets of several
statements, and its ``sql_mode`` may give quotes and empty strings other meanings. So statements go one by one over
cursors of our own, inside a savepoint, and a mode that would change them is put aside for so long.

At REPEATABLE READ a lock on a row that is not there is one on the gap, in which others may want to add theirs; and with
``innodb_snapshot_isolation`` the server undoes the whole transaction when it locks what has changed since its first
read. So it locks nothing but guards (session.py) that are there, and that it can see.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from taskmq.errors import InvalidArgument
from taskmq.transport.sql.constants import COUNT_QUEUED
from taskmq.transport.sql.mysql import statements
from taskmq.transport.sql.mysql.dialect import numbers
from taskmq.transport.sql.mysql.drivers import MysqlCursor
from taskmq.transport.sql.mysql.packet import Sent
from taskmq.transport.sql.mysql.session import BIRTHS, LONG_SLOTS, MysqlSession
from taskmq.transport.sql.mysql.settings import MODE, Settings
from taskmq.transport.sql.rows import KeyRow, NewTask
from taskmq.transport.sql.session import Own, Session

_HARMLESS = frozenset((*MODE.split(","), "STRICT_TRANS_TABLES", "ONLY_FULL_GROUP_BY", "NO_AUTO_CREATE_USER", ""))
_SET_MODE = "SET SESSION sql_mode=%s"


@contextmanager
def within(cursor: MysqlCursor, settings: Settings) -> Iterator[None]:
    """A savepoint of the connection's transaction, in which our statements mean what they say."""
    with cursor:
        cursor.execute("SELECT DATABASE(), @@sql_mode")
        database, mode = cursor.fetchone() or ("", "")
        if database != settings.database:
            raise InvalidArgument(f"the connection is to {database}, and the tasks are in {settings.where}")
        odd = "STRICT_" not in mode or not _HARMLESS.issuperset(mode.split(","))
        cursor.execute("SAVEPOINT taskmq")
        try:
            if odd:
                cursor.execute(_SET_MODE, (MODE,))
            yield
        except BaseException:
            with suppress(
                settings.driver.error
            ):  # the server may have undone all of the transaction, savepoint included
                cursor.execute("ROLLBACK TO SAVEPOINT taskmq")
            raise
        finally:
            if odd:
                cursor.execute(_SET_MODE, (mode,))
        cursor.execute("RELEASE SAVEPOINT taskmq")


class GuestSession(MysqlSession):
    """The statements of a publish in a transaction that is not ours."""

    def __init__(self, cursor: MysqlCursor, namespace: str, own: Own) -> None:
        super().__init__(cursor, namespace, (), None)
        self.own = own
        self.guest = self

    def _exchange(self, pending: Sequence[Sent]) -> None:
        for sent in pending:
            super()._exchange([sent])

    def keep_queues(self, names: Sequence[str]) -> None:
        """Share the guards of these queues; for those that are born since the first read, the one of all births."""
        wanted = {*names, BIRTHS}
        missing = wanted - self.own.look(lambda session: _ours(session).guards(wanted))
        if missing:
            self.own.write(lambda session: _ours(session).add_guards(missing))
        seen = {row[0] for row in self._one_by_one(statements.GUARD_SEEN, wanted)}
        self._one_by_one(statements.GUARD_KEPT, {name if name in seen else BIRTHS for name in names})

    def _one_by_one(self, statement: str, names: Collection[str]) -> list[tuple[Any, ...]]:
        """The guards of these names. With IN a small table is scanned, and a scan locks all of it."""
        values = [value for name in sorted(names) for value in (self.namespace, name)]
        return self._rows(" UNION ALL ".join([statement] * len(names)), values) if names else []

    def append_tasks(self, rows: Sequence[NewTask]) -> None:
        """Store new tasks, and choose the slot of their counts: one that no transaction has had for long."""
        super().append_tasks(rows)
        self.slots = [LONG_SLOTS[(rows[0].seq or 0) % len(LONG_SLOTS)]]

    def count_waiting(self, handler_ids: Sequence[int]) -> int:
        """How many tasks of these handlers wait or are due later.

        Their queue is locked, so what is not committed there is this transaction's. It is counted from outside, without
        a lock: here that would be one on gaps, in which others count.
        """
        self.send()
        question = statements.WAITING.format(numbers(handler_ids), numbers(COUNT_QUEUED))

        def count(session: Session) -> int:
            ours = _ours(session)
            ours._later(statements.UNCOMMITTED)
            return sum(row[0] for row in ours._rows(question))

        return self.own.look(count)

    def add_keys(self, rows: Sequence[KeyRow]) -> int:
        """Take those of these keys that nobody has."""
        added = self._insert(statements.ADD_KEYS, sorted(rows))
        self.send()
        return added.rowcount


def _ours(session: Session) -> MysqlSession:
    assert isinstance(session, MysqlSession)
    return session
