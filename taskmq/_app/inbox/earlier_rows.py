"""Keep a call from passing the earlier inbox rows of its order. Only an app with an inbox imports this module.

Before an ordered or debounced call is stored, one statement lists the rows of its customer and those without one. The
caller converts the rows of the call's order. It waits for a row that a worker is converting or whose handler it lacks,
and raises if that row is still pending after ``MAX_WAIT``. A call whose transaction has committed cannot be
repeated, so it then passes a row whose handler it lacks, and logs an error.
"""

import logging
import os
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any
from weakref import finalize

from taskmq._app.inbox.caller import CallerConnection
from taskmq._app.inbox.connections import MissingColumn, MissingPrivilege, MissingTable
from taskmq._app.inbox.conversion import InboxApp, InboxConverter, is_converting
from taskmq._app.inbox.messages import has_order
from taskmq._app.inbox.positions import Position, Scope, locate, may_have_scope, scopes_of
from taskmq._app.inbox.table import Entry, InboxTable
from taskmq._handlers.control_flow import permanent
from taskmq._model.message import Message
from taskmq._stores.base import Store
from taskmq._utils.clock import monotonic
from taskmq._utils.fork_safety import renew_in_forks
from taskmq.errors import ConfigError, TaskMQError, TransportUnavailable

log = logging.getLogger("taskmq.app")

MAX_WAIT, POLL_INTERVAL = 5.0, 0.02
"""The seconds without progress for which a call waits for a worker, and the seconds between its reads."""
MAX_IDLE_CONNECTIONS = 4
MAX_CACHED_POSITIONS = 10_000
MAX_LOGGED_ROWS = 20


class BlockedByRow(TaskMQError):
    """A call would pass a row. Calls of other orders can still succeed."""


class UnconvertedRow(BlockedByRow, TransportUnavailable):
    """A call would pass a row that no worker has converted yet."""


class EarlierRows:
    """The check that precedes the ordered calls of an app. It is thread-safe."""

    def __init__(self, app: InboxApp) -> None:
        self._app = app
        self._positions: dict[Entry, Position] = {}
        self._schema: str | None = None
        self._store_without_inbox: Store | None = None
        renew_in_forks(self, EarlierRows._forget_connections)

    def _forget_connections(self) -> None:
        self._idle_tables: list[InboxTable] = []
        self.close = finalize(self, _close_tables, self._idle_tables, os.getpid())

    def convert(
        self,
        messages: Iterable[Message],
        connection: Any,
        *,
        only_checks: bool = False,
        waits: bool = True,
        is_after_commit: bool = False,
    ) -> None:
        """Turn the rows that precede these messages into tasks. With ``only_checks``, only look for a rejected row.

        Without ``waits``, raise ``UnconvertedRow`` instead of waiting for a worker. With ``is_after_commit``, a row
        whose handler the app lacks is passed after that wait.

        Raises:
            TaskMQError: A rejected row holds the order of a message.
            QueueFull: The queue of a row is full.
            TransportUnavailable: The table is unreachable, or no worker has converted a row that this app cannot.

        """
        is_affected = has_order if only_checks else scopes_of  # a rejected row holds no debounce
        store, ordered_messages = self._app._enqueue_store, [message for message in messages if is_affected(message)]
        if not ordered_messages or is_converting.get() or not store.facts.complete or self._app.config.eager:
            return
        call = _Call(self._app, ordered_messages, only_checks=only_checks, waits=waits, is_after_commit=is_after_commit)
        if store.assumes_commit or store.name == "memory":
            self._convert_in_test(call, store, connection)
            return
        with self._borrow_table() as table, suppress(MissingTable):  # a migration may enqueue before the table exists
            try:
                self._convert_rows(call, table, connection if table.is_in_store or only_checks else None)
            except MissingColumn, MissingPrivilege:
                table.check()  # its error has the statement that corrects the table
                raise

    def _convert_in_test(self, call: _Call, store: Store, connection: Any) -> None:
        """Count an unusable inbox as empty, because a test that inserts no row needs no database."""
        if store is self._store_without_inbox:
            return
        with suppress(ConfigError), self._borrow_table(keep=False) as table:
            if connection is not None and table.is_in_store and table.connection.engine == "sqlite":
                return  # the test's own transaction may hold the write lock
            try:
                entries = call.list_rows(table)
            except TransportUnavailable:
                self._store_without_inbox = store
                return
            self._convert_listed(call, table, entries)

    def _convert_rows(self, call: _Call, table: InboxTable, connection: Any) -> None:
        engine = table.connection.engine
        if connection is None:
            self._convert_listed(call, table, call.list_rows_reconnecting(table))
            return
        if engine == "postgresql":  # the caller's search_path may differ, and an error would abort its transaction
            self._schema = self._schema or table.read_schema()
        caller = CallerConnection(engine, connection)
        caller_table = InboxTable(
            caller, self._app.config, "the caller's database", is_in_store=True, schema=self._schema
        )
        if engine == "sqlite":  # the caller may hold the write lock, and sees all committed rows
            self._convert_listed(call, caller_table, call.list_rows(caller_table), waits=False)
        elif engine == "mysql" or caller_table.may_have_rows(call.customers, call.skipped_handlers):
            # A separate transaction converts the committed rows, so that the caller's does not keep them locked.
            self._convert_listed(call, table, call.list_rows_reconnecting(table))
            entries = call.list_rows(caller_table, only_uncommitted=True)
            if entries := [entry for entry in entries if entry.error is None]:
                self._convert_own_rows(call, table, caller, caller_table, entries)

    def _convert_own_rows(
        self, call: _Call, table: InboxTable, caller: CallerConnection, caller_table: InboxTable, entries: list[Entry]
    ) -> None:
        """Convert the rows that the caller's open transaction has inserted. Its snapshot may also show other rows."""
        committed_ids = {entry.id for entry in call.list_rows(table)}
        if new_entries := [entry for entry in entries if entry.id not in committed_ids]:
            with caller.in_utc():
                if earlier_ids := self._find_earlier_ids(call, caller_table, new_entries):
                    locked_ids = set(caller_table.lock_ids(earlier_ids))  # the others have been converted since
                    own_entries = [entry for entry in entries if entry.id in locked_ids]
                    self._convert_listed(call, caller_table, own_entries, waits=False)

    def _convert_listed(self, call: _Call, table: InboxTable, entries: list[Entry], *, waits: bool = True) -> None:
        """Convert or wait for those of the listed rows that precede the call."""
        max_wait = MAX_WAIT if waits and call.waits else 0.0
        row_ids, give_up_at = None, monotonic() + max_wait
        while (earlier_ids := self._find_earlier_ids(call, table, entries)) and not call.only_checks:
            if row_ids is not None and len(earlier_ids) < len(row_ids):
                give_up_at = monotonic() + max_wait
            elif row_ids is not None and monotonic() >= give_up_at:
                if call.is_after_commit and self._has_unknown_handler(table, earlier_ids):
                    _log_passed_rows(call, table, earlier_ids)
                    return
                raise UnconvertedRow(
                    f"the task would pass row {earlier_ids[0]} of the inbox {table.name!r}, which may be in its order "
                    "and which this call cannot convert: commit the row if it is yours, let a worker convert or reject "
                    "it, and repeat the call"
                )
            elif row_ids is not None:
                time.sleep(POLL_INTERVAL)
            row_ids = earlier_ids
            # A new context keeps the rows from inheriting the customer of a task that makes this call.
            Context().run(InboxConverter(self._app, table, rejection_delay=0.0).convert_rows, row_ids)
            listed_ids = set(row_ids)
            entries = [entry for entry in call.list_rows(table) if entry.id in listed_ids]

    def _has_unknown_handler(self, table: InboxTable, row_ids: list[int]) -> bool:
        return any(row.handler.decode(errors="replace") not in self._app.handlers for row in table.read_by_id(row_ids))

    def _find_earlier_ids(self, call: _Call, table: InboxTable, entries: list[Entry]) -> list[int]:
        """Return the pending rows that the call must not pass. Raise TaskMQError if it would pass a rejected row."""
        positions = {entry: position for entry in entries if (position := self._positions.get(entry)) is not None}
        new_entries = {entry.id: entry for entry in entries if entry not in positions}
        for row in table.read_by_id(list(new_entries)):
            positions[new_entries[row.id]] = locate(self._app.handlers, table, row)
        if len(self._positions) > MAX_CACHED_POSITIONS + len(positions):
            self._positions = {}
        self._positions.update(positions)
        scopes, pending_ids, rejected_entry = set(call.scopes), [], None
        for entry, position in sorted(positions.items(), key=lambda item: item[0].id, reverse=True):
            if entry.error is None and position.scope in scopes:
                pending_ids.append(entry.id)
                if position.held_scope is not None:  # this row waits for its customer's rows whose order is unknown
                    scopes.add(("customer", position.customer or ""))
            elif entry.error is not None and position.held_scope in scopes:
                rejected_entry = entry
        if rejected_entry is not None:
            text = (
                f"the task would pass row {rejected_entry.id} of the inbox {table.name!r}, which holds its order "
                f"because it is rejected ({rejected_entry.error}): correct that row and set its error to NULL, or "
                "delete it"
            )
            raise permanent(BlockedByRow(text))
        return pending_ids[::-1]

    @contextmanager
    def _borrow_table(self, *, keep: bool = True) -> Iterator[InboxTable]:
        table = None
        with suppress(IndexError):
            table = self._idle_tables.pop() if keep else None
        table = table or self._app._open_inbox()
        try:
            yield table
        finally:
            if keep and len(self._idle_tables) < MAX_IDLE_CONNECTIONS and self.close.alive:
                self._idle_tables.append(table)
            else:
                table.close()


class _Call:
    """The rows that can precede some ordered messages. ``customers`` has their column's values, or is None."""

    def __init__(
        self, app: InboxApp, messages: Collection[Message], *, only_checks: bool, waits: bool, is_after_commit: bool
    ) -> None:
        self.only_checks, self.waits, self.is_after_commit = only_checks, waits, is_after_commit
        self.messages = messages
        self.scopes: set[Scope] = {scope for message in messages for scope in scopes_of(message)}
        customers = {message._customer or "" for message in messages}
        self.customers = None if "" in customers else ["", *sorted(customers)]
        self.skipped_handlers = [name for name, task in app.handlers.items() if not may_have_scope(task)]

    def list_rows(self, table: InboxTable, *, only_uncommitted: bool = False) -> list[Entry]:
        return table.list_rows(self.customers, self.skipped_handlers, only_uncommitted=only_uncommitted)

    def list_rows_reconnecting(self, table: InboxTable) -> list[Entry]:
        """List the rows, on a new connection if the server has closed the idle one."""
        if table.connection.driver_connection is not None:
            with suppress(TransportUnavailable):
                return self.list_rows(table)
        return self.list_rows(table)


def _log_passed_rows(call: _Call, table: InboxTable, row_ids: list[int]) -> None:
    log.error(
        "a call of %s passes row %s of the inbox %r, which may be in its order, because its transaction has committed "
        "and no worker has converted that row: start a worker, or import the row's handler in this process",
        ", ".join(sorted({message.handler for message in call.messages})),
        ", ".join(map(str, row_ids[:MAX_LOGGED_ROWS])),
        table.name,
    )


def _close_tables(tables: list[InboxTable], pid: int) -> None:
    while tables and os.getpid() == pid:  # a forked child must not end its parent's sessions
        tables.pop().close()
