"""Enqueueing in the caller's transaction on PostgreSQL.

The caller's connection may have its own row factory, search path and statement settings. Statements therefore run one
by one on a separate cursor inside a savepoint, and the search path is restored afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import cast

import psycopg

from taskmq.errors import InvalidArgument
from taskmq.transport.sql.constants import COUNT_QUEUED
from taskmq.transport.sql.networked.session import LONG_SLOTS
from taskmq.transport.sql.postgresql import statements
from taskmq.transport.sql.postgresql.caller_drivers import CallerConnection
from taskmq.transport.sql.postgresql.dialect import COUNTS, integers
from taskmq.transport.sql.postgresql.pipeline import Sent
from taskmq.transport.sql.postgresql.session import PgSession, key_columns
from taskmq.transport.sql.rows import KeyRow
from taskmq.transport.sql.session import OwnTransactions

FIND = """
SELECT current_setting('search_path'), n.nspname, (SELECT oid FROM pg_namespace WHERE nspname=%s) IS NOT NULL
FROM (SELECT 1) one LEFT JOIN pg_class c ON c.oid=to_regclass('taskmq_schema')
LEFT JOIN pg_namespace n ON n.oid=c.relnamespace
"""
SET_PATH = "SELECT set_config('search_path', %s, true)"


@contextmanager
def within(caller: CallerConnection, schema: str, where: str) -> Iterator[None]:
    """Open a savepoint, with the search path set to find this schema's tables."""
    caller.execute("SAVEPOINT taskmq")
    try:
        ((path, found, there),), _ = caller.execute(FIND, (schema,))
        if found != schema:
            if not there:
                raise InvalidArgument(f"the connection is to another database than the tasks are in: {where}")
            caller.execute(SET_PATH, ('"' + schema.replace('"', '""') + '"',))
        yield
        if found != schema:
            caller.execute(SET_PATH, (path,))
    except BaseException:
        if not caller.closed:
            caller.execute("ROLLBACK TO SAVEPOINT taskmq")
            caller.execute("RELEASE SAVEPOINT taskmq")
        raise
    caller.execute("RELEASE SAVEPOINT taskmq")


class CallerSession(PgSession):
    """A session that enqueues in the caller's transaction."""

    def __init__(self, caller: CallerConnection, namespace: str, own: OwnTransactions) -> None:
        super().__init__(caller.connection, namespace, (), None)
        self.own = own
        self.caller = self
        self.slots = LONG_SLOTS
        self._execute_for_caller = caller.execute

    def _exchange(self, pending: Sequence[Sent]) -> None:
        for sent in pending:
            sent.rows, sent.count = self._execute_for_caller(sent.statement, sent.parameters)

    def count_waiting(self, handler_ids: Sequence[int]) -> int:
        """Return the number of these handlers' ready or scheduled tasks.

        Above READ COMMITTED, the server refuses to lock a count row that changed after the snapshot, but does not
        notice a new row. That case shows as a count lower than the committed one.
        """
        wanted = (integers(handler_ids), integers(COUNT_QUEUED))

        def count(session: PgSession, lock: str = "") -> int:
            queries = [statements.WAITING.format(table) + lock for table in COUNTS]
            return sum(row[0] for query in queries for row in session._rows(query, wanted))

        waiting = count(self, " FOR SHARE")
        if waiting < self.own.read_committed(lambda session: count(cast(PgSession, session))):
            raise psycopg.errors.SerializationFailure("tasks were enqueued after this transaction's snapshot")
        return waiting

    def add_keys(self, rows: Sequence[KeyRow]) -> int:
        """Take the free keys and return how many."""
        added = self._later(statements.ADD_KEYS, key_columns(rows))
        self.send()
        return added.count

    def notify(self, channel: str, payload: str) -> None:
        """Send a notification when the transaction commits."""
        self._later("SELECT pg_notify(%s, %s)", (channel, payload))
