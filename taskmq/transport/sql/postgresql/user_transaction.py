"""A user's transaction on PostgreSQL.

The user's connection is as its owner has set it up: its rows may be dictionaries, its search path another one, its
statements few. So statements go one by one over a cursor of our own, inside a savepoint, and the search path is put
back.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import psycopg
from psycopg.rows import tuple_row

from taskmq.errors import InvalidArgument
from taskmq.transport.sql.constants import COUNT_QUEUED
from taskmq.transport.sql.postgresql import statements
from taskmq.transport.sql.postgresql.dialect import COUNTS, integers
from taskmq.transport.sql.postgresql.pipeline import Sent
from taskmq.transport.sql.postgresql.session import LONG_SLOTS, PgSession, key_columns
from taskmq.transport.sql.rows import KeyRow
from taskmq.transport.sql.session import Own

Cursor = psycopg.Cursor[tuple[Any, ...]]
FIND = """
SELECT current_setting('search_path'), n.nspname, (SELECT oid FROM pg_namespace WHERE nspname=%s) IS NOT NULL
FROM (SELECT 1) one LEFT JOIN pg_class c ON c.oid=to_regclass('taskmq_schema')
LEFT JOIN pg_namespace n ON n.oid=c.relnamespace
"""
SET_PATH = "SELECT set_config('search_path', %s, true)"


@contextmanager
def within(connection: psycopg.Connection[Any], schema: str, where: str) -> Iterator[Cursor]:
    """A cursor in a savepoint of the connection's transaction that finds the tables of this schema."""
    with connection.cursor(row_factory=tuple_row) as cursor:
        cursor.execute("SAVEPOINT taskmq")
        try:
            cursor.execute(FIND, (schema,))
            path, found, there = cursor.fetchone() or ("", None, False)
            if found != schema:
                if not there:
                    raise InvalidArgument(f"the connection is to another database than the tasks are in: {where}")
                cursor.execute(SET_PATH, ('"' + schema.replace('"', '""') + '"',))
            yield cursor
            if found != schema:
                cursor.execute(SET_PATH, (path,))
        except BaseException:
            if not connection.closed:
                cursor.execute("ROLLBACK TO SAVEPOINT taskmq")
                cursor.execute("RELEASE SAVEPOINT taskmq")
            raise
        cursor.execute("RELEASE SAVEPOINT taskmq")


class GuestSession(PgSession):
    """The statements of a publish in a transaction that is not ours."""

    def __init__(self, cursor: Cursor, namespace: str, own: Own) -> None:
        super().__init__(cursor.connection, namespace, (), None)
        self.own = own
        self.guest = self
        self.slots = LONG_SLOTS
        self._cursor = cursor

    def _exchange(self, pending: Sequence[Sent]) -> None:
        cursor = self._cursor
        for sent in pending:
            cursor.execute(sent.statement, sent.parameters)
            sent.rows, sent.count = cursor.fetchall() if cursor.description else [], cursor.rowcount

    def count_waiting(self, handler_ids: Sequence[int]) -> int:
        """How many tasks of these handlers wait or are due later.

        Above READ COMMITTED the server refuses to lock a count that has changed since the first read, but says nothing
        of one that is new. Then there are fewer here than were committed.
        """
        wanted = (integers(handler_ids), integers(COUNT_QUEUED))

        def count(session: PgSession, lock: str = "") -> int:
            questions = [statements.WAITING.format(table) + lock for table in COUNTS]
            return sum(row[0] for question in questions for row in session._rows(question, wanted))

        waiting = count(self, " FOR SHARE")
        if waiting < self.own.look(lambda session: count(cast(PgSession, session))):
            raise psycopg.errors.SerializationFailure("others have published since its first read")
        return waiting

    def add_keys(self, rows: Sequence[KeyRow]) -> int:
        """Take those of these keys that nobody has."""
        added = self._later(statements.ADD_KEYS, key_columns(rows))
        self.send()
        return added.count

    def tell(self, channel: str, payload: str) -> None:
        """Send a notice with the commit."""
        self._later("SELECT pg_notify(%s, %s)", (channel, payload))
