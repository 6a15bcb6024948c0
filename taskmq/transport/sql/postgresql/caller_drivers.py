"""Run statements on a caller's psycopg, psycopg2 or asyncpg connection.

Errors of the other drivers are raised as the psycopg error with the same SQLSTATE, so that ``errors.py`` handles all.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import psycopg
from psycopg.rows import tuple_row

from taskmq.transport.sql.networked.user_connection import driver_connection, driver_of, no_transaction
from taskmq.transport.sql.postgresql.pipeline import PLACEHOLDER, Parameters, Rows

_ACCEPTED = "a connection of psycopg, psycopg2 or asyncpg"
_DATA_CHANGE = re.compile(r"^\s*(?:INSERT|UPDATE|DELETE) ", re.MULTILINE)
_CASTS = {str: "text", int: "bigint", float: "float8", list: "text[]"}


class CallerConnection(Protocol):
    """A caller's connection in an open transaction."""

    connection: Any

    @property
    def closed(self) -> bool:
        """Whether the connection has been closed or lost."""
        ...

    def execute(self, statement: str, parameters: Parameters = ()) -> tuple[Rows, int]:
        """Run a statement, and return its rows and the number of rows that it has changed or returned."""
        ...


def caller_connection(given: object) -> CallerConnection:
    """Wrap the value of ``connection=``. Raise InvalidArgument for another type, or if there is no transaction."""
    connection = driver_connection(given, _is_connection, _ACCEPTED, ("psycopg", "asyncpg"))
    return _DRIVERS[driver_of(connection)](connection)


def _is_connection(value: object) -> bool:
    return isinstance(value, psycopg.Connection) or (driver_of(value) == "psycopg2" and hasattr(value, "autocommit"))


class _Psycopg:
    def __init__(self, connection: Any) -> None:
        if connection.autocommit and connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE:
            raise no_transaction("use connection.transaction()")
        self.connection = connection

    @property
    def closed(self) -> bool:
        return bool(self.connection.closed)

    def execute(self, statement: str, parameters: Parameters = ()) -> tuple[Rows, int]:
        with self.connection.cursor(row_factory=tuple_row) as cursor:
            cursor.execute(statement, parameters)
            return cursor.fetchall() if cursor.description else [], cursor.rowcount


class _Psycopg2:
    def __init__(self, connection: Any) -> None:
        self._driver = sys.modules["psycopg2"]
        if connection.autocommit and connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE:
            raise no_transaction("set connection.autocommit = False")
        self.connection = connection

    @property
    def closed(self) -> bool:
        return bool(self.connection.closed)

    def execute(self, statement: str, parameters: Parameters = ()) -> tuple[Rows, int]:
        try:
            with self.connection.cursor(cursor_factory=self._driver.extensions.cursor) as cursor:
                cursor.execute(statement, parameters)
                rows = cursor.fetchall() if cursor.description else []
                return [tuple(map(_as_bytes, row)) for row in rows], cursor.rowcount
        except self._driver.Error as error:
            raise _psycopg_error(error.pgcode, error.diag.message_primary or str(error), self.closed) from error


class _Asyncpg:
    def __init__(self, connection: Any) -> None:
        driver = sys.modules["asyncpg"]
        self._errors = (driver.PostgresError, driver.InterfaceError, driver.InternalClientError, OSError)
        try:
            in_transaction = connection.is_in_transaction()
        except (AttributeError, driver.InterfaceError):  # a pool, or a connection that was returned to its pool
            in_transaction = False
        if not in_transaction:
            raise no_transaction("acquire a connection and enter async with connection.transaction()")
        self.connection = connection

    @property
    def closed(self) -> bool:
        return bool(self.connection.is_closed())

    def execute(self, statement: str, parameters: Parameters = ()) -> tuple[Rows, int]:
        text, values = _with_typed_placeholders(statement, parameters)
        try:
            # asyncpg returns either the rows or their count.
            if _DATA_CHANGE.search(text) and "RETURNING" not in text:
                return [], int(self.connection.execute(text, *values).rpartition(" ")[2])
            rows = [tuple(row) for row in self.connection.fetch(text, *values)]
        except self._errors as error:
            raise _psycopg_error(getattr(error, "sqlstate", None), str(error), self.closed) from error
        return rows, len(rows)


_DRIVERS: dict[str, Callable[[Any], CallerConnection]] = {
    "psycopg": _Psycopg,
    "psycopg2": _Psycopg2,
    "asyncpg": _Asyncpg,
}


def _with_typed_placeholders(statement: str, parameters: Parameters) -> tuple[str, list[Any]]:
    """Return the statement with ``$n::type`` placeholders, and their values.

    asyncpg encodes a value for the type that the server infers, with the caller's codecs. The store passes arrays and
    JSON as strings, so each placeholder names the type of its value and the server converts from there.
    """
    positional, values = iter(parameters), []

    def placeholder(match: re.Match[str]) -> str:
        value = parameters[match[1]] if isinstance(parameters, Mapping) else next(positional)
        if value is None:
            return "NULL"
        values.append(value)
        return f"${len(values)}::{next(name for kind, name in _CASTS.items() if isinstance(value, kind))}"

    return PLACEHOLDER.sub(placeholder, statement), values


def _as_bytes(value: Any) -> Any:
    return bytes(value) if isinstance(value, memoryview) else value


def _psycopg_error(sqlstate: str | None, message: str, closed: bool) -> psycopg.Error:
    try:
        return psycopg.errors.lookup(sqlstate or "")(message)
    except KeyError:
        return psycopg.OperationalError(message) if closed else psycopg.DatabaseError(message)
