"""Enqueueing in the caller's transaction on PostgreSQL.

The caller's connection may have its own row factory, encoding, search path and statement settings, and an error must
not abort its transaction. Most enqueues are one script that opens and releases its own savepoint (``insert_all``).
Other statements run one by one inside a savepoint, and the search path is restored afterwards.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec
import psycopg

from taskmq._utils.randomness import system_random
from taskmq.errors import InvalidArgument
from taskmq.transport.sql.constants import COUNT_QUEUED
from taskmq.transport.sql.networked.session import LONG_SLOTS
from taskmq.transport.sql.postgresql import statements
from taskmq.transport.sql.postgresql.caller_drivers import CallerConnection
from taskmq.transport.sql.postgresql.dialect import COUNTS, integers
from taskmq.transport.sql.postgresql.pipeline import Sent
from taskmq.transport.sql.postgresql.session import PgSession, key_columns
from taskmq.transport.sql.rows import CountRow, KeyRow, NewTask
from taskmq.transport.sql.session import InsertAll, OwnTransactions

# Selects the search path, the schema in which that path finds taskmq's tables, and whether the store's schema exists.
FIND = """
SELECT current_setting('search_path'), n.nspname, (SELECT oid FROM pg_namespace WHERE nspname=%s) IS NOT NULL
FROM (SELECT 1) one LEFT JOIN pg_class c ON c.oid=to_regclass('taskmq_schema')
LEFT JOIN pg_namespace n ON n.oid=c.relnamespace
"""
SET_PATH = "SELECT set_config('search_path', %s, true)"
TRANSACTION_ID = "SELECT pg_current_xact_id()::text"

_RESULT = "current_setting('taskmq.transaction')"
"""The transaction's id if the script stores its tasks, and otherwise an empty string."""
_BEGIN = """SAVEPOINT taskmq;
SELECT pg_advisory_xact_lock_shared(hashtextextended(n, 0)) FROM json_array_elements_text({guards}) n;
SELECT set_config('taskmq.transaction', CASE WHEN {keys_are_free} AND (
    current_setting('transaction_isolation')<>'read committed'
    OR (SELECT count(*) FROM {schema}.taskmq_handlers WHERE handler_id IN ({handlers}))={handler_count})
  THEN pg_current_xact_id()::text ELSE '' END, true)"""
"""Checks that no queue was deleted before its guard was locked. An older snapshot cannot show that."""
_KEYS = "json_to_recordset({keys}) r(queue_id bigint, idem_key text, task_id text, digest text, expires_at bigint)"
_KEYS_ARE_FREE = f"""CASE WHEN current_setting('transaction_isolation')='serializable' THEN false
  ELSE NOT EXISTS (SELECT FROM {_KEYS} CROSS JOIN LATERAL (SELECT FROM {{schema}}.taskmq_keys k
  WHERE k.queue_id=r.queue_id AND k.idem_key=r.idem_key LIMIT 1) k) END"""
"""At SERIALIZABLE, this read would conflict with inserts of other keys, so separate statements take the keys."""
_ADD_KEYS = f"""INSERT INTO {{schema}}.taskmq_keys(queue_id, idem_key, task_id, digest, expires_at)
SELECT * FROM {_KEYS} WHERE {_RESULT}<>''"""
_ADD_TASKS = f"""INSERT INTO {{schema}}.taskmq_tasks({statements.NEW_COLUMNS})
SELECT nextval({{sequence}}::regclass), {statements.NEW_VALUES} FROM {statements.records(NewTask, "{tasks}")}
WHERE {_RESULT}<>'';
INSERT INTO {{schema}}.taskmq_count_deltas AS c(handler_id, kind, priority, n, slot)
SELECT *, {{slot}} FROM (VALUES {{counts}}) r WHERE {_RESULT}<>''
ON CONFLICT (handler_id, kind, priority, slot) DO UPDATE SET n=c.n+excluded.n;
RELEASE SAVEPOINT taskmq"""
_NEEDS_STEPS = frozenset({"23505", "42P01", "3F000"})
"""A unique violation, and a missing table or schema. Separate statements resolve or explain these errors."""
_ABORTED = "25P02"


def _text_literal(data: bytes) -> str:
    """Return an expression for UTF-8 text that does not depend on the connection's encoding or quoting rules."""
    return f"convert_from(decode('{b64encode(data).decode()}', 'base64'), 'UTF8')"


def _json_literal(value: Any) -> str:
    return f"{_text_literal(msgspec.json.encode(value))}::json"


class CallerSession(PgSession):
    """A session that enqueues in the caller's transaction. End it with ``release`` or ``roll_back``.

    ``queues`` cannot be deleted until that transaction ends. ``server_name`` describes the server, for messages.
    """

    def __init__(
        self,
        caller: CallerConnection,
        namespace: str,
        own_transactions: OwnTransactions,
        schema: str,
        queues: Sequence[str],
        server_name: str,
    ) -> None:
        super().__init__(caller.connection, namespace, (), None)
        self.own_transactions = own_transactions
        self.caller = self
        self.on_commit: Callable[[], None] | None = None
        self.slots = LONG_SLOTS
        self.insert_all: InsertAll | None = self._insert_all
        self._driver = caller
        self._schema = schema
        self._quoted_schema = '"' + schema.replace('"', '""') + '"'
        self._guards = [f"{namespace}:{name}" for name in sorted(queues)]
        self._server_name = server_name
        self._in_savepoint = False
        self._caller_path: str | None = None
        """The search path to restore, if it was changed."""
        self._transaction_id: str | None = None
        self._appended = False

    def _exchange(self, pending: Sequence[Sent]) -> None:
        if not self._in_savepoint:
            self._open_savepoint()
        for sent in pending:
            sent.rows, sent.count = self._driver.execute(sent.statement, sent.parameters)

    def _open_savepoint(self) -> None:
        execute = self._driver.execute
        execute("SAVEPOINT taskmq")
        self._in_savepoint = True
        ((path, visible_schema, has_schema),), _ = execute(FIND, (self._schema,))
        if visible_schema != self._schema:
            if not has_schema:
                raise InvalidArgument(
                    f"the connection is to another database than the tasks are in: {self._server_name}"
                )
            execute(SET_PATH, (self._quoted_schema,))
            self._caller_path = path
        if self._guards:
            execute(statements.GUARD_SHARED, (self._guards,))

    def release(self) -> str | None:
        """Send the remaining statements and keep all changes. Return the transaction's id if its commit matters."""
        self.send()
        if self._appended or self.on_commit is not None:
            self._transaction_id = self._rows(TRANSACTION_ID)[0][0]
        if self._caller_path is not None:
            self._driver.execute(SET_PATH, (self._caller_path,))
        if self._in_savepoint:
            self._in_savepoint = False
            self._driver.execute("RELEASE SAVEPOINT taskmq")
        return self._transaction_id

    def roll_back(self) -> None:
        """Undo the statements since the savepoint, and make the transaction usable again."""
        if self._in_savepoint and not self._driver.closed:
            self._in_savepoint = False
            self._driver.execute("ROLLBACK TO SAVEPOINT taskmq")
            self._driver.execute("RELEASE SAVEPOINT taskmq")

    def append_tasks(self, rows: Sequence[NewTask]) -> None:
        super().append_tasks(rows)
        self._appended = True

    def _insert_all(self, keys: Sequence[KeyRow], tasks: Sequence[NewTask], counts: Sequence[CountRow]) -> bool:
        try:
            ((transaction_id,),) = self._driver.execute_script(self._script(keys, tasks, counts), f"SELECT {_RESULT}")
        except BaseException as error:
            state = error.sqlstate if isinstance(error, psycopg.Error) else None
            if state != _ABORTED and self._is_aborted():  # a cancelled script may have finished
                self._driver.execute("ROLLBACK TO SAVEPOINT taskmq")
                self._driver.execute("RELEASE SAVEPOINT taskmq")
            if state in _NEEDS_STEPS:
                return False
            raise
        self._transaction_id = transaction_id or self._transaction_id
        return bool(transaction_id)

    def _is_aborted(self) -> bool:
        try:
            self._driver.execute("SELECT 1")
        except psycopg.Error as error:
            return error.sqlstate == _ABORTED
        return False

    def _script(self, keys: Sequence[KeyRow], tasks: Sequence[NewTask], counts: Sequence[CountRow]) -> str:
        handler_ids = {row.handler_id for row in counts}
        values = {"schema": self._quoted_schema, "keys": _json_literal([row._asdict() for row in sorted(keys)])}
        return ";\n".join([_BEGIN, _ADD_KEYS, _ADD_TASKS] if keys else [_BEGIN, _ADD_TASKS]).format(
            **values,
            guards=_json_literal(self._guards),
            keys_are_free=_KEYS_ARE_FREE.format(**values) if keys else "true",
            handlers=", ".join(map(str, handler_ids)),
            handler_count=len(handler_ids),
            sequence=_text_literal(f"{self._quoted_schema}.taskmq_seq".encode()),
            tasks=_text_literal(msgspec.json.encode(tasks)),
            counts=", ".join(str(tuple(row)) for row in counts),
            slot=system_random.choice(self.slots),
        )

    def count_waiting(self, handler_ids: Sequence[int]) -> int:
        """Return the number of these handlers' ready or scheduled tasks.

        Above READ COMMITTED, the server refuses to lock a count row that changed after the snapshot, but does not
        notice a new row. That case shows as a count lower than the committed one.
        """
        parameters = (integers(handler_ids), integers(COUNT_QUEUED))

        def count(session: PgSession, lock: str = "") -> int:
            queries = [statements.WAITING.format(table) + lock for table in COUNTS]
            return sum(row[0] for query in queries for row in session._rows(query, parameters))

        waiting = count(self, " FOR SHARE")
        if waiting < self.own_transactions.read_committed(lambda session: count(cast(PgSession, session))):
            raise psycopg.errors.SerializationFailure("tasks were enqueued after this transaction's snapshot")
        return waiting

    def add_keys(self, rows: Sequence[KeyRow]) -> int:
        """Take the free keys and return how many."""
        added = self._defer(statements.ADD_KEYS, key_columns(rows))
        self.send()
        return added.count
