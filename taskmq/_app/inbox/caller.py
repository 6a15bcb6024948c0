"""The open transaction that a caller has passed as ``connection=``, which also sees the rows that it has inserted."""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Any

from taskmq._app.inbox.connections import Connection, translate
from taskmq._stores.sql.networked.user_connection import Awaited, connection_lock, driver_connection
from taskmq.errors import TaskMQError
lazy from taskmq._stores.sql.mysql.drivers import is_mysqlclient, mysqldb_driver, pymysql_driver
lazy from taskmq._stores.sql.postgresql.caller_drivers import caller_connection


class CallerConnection(Connection):
    """A connection that neither begins nor ends a transaction."""

    is_borrowed = True

    def __init__(self, engine: str, connection: Any) -> None:
        self.engine = engine
        self.driver_connection = connection

    def query(self, statement: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        run = {"postgresql": _query_postgresql, "mysql": _query_mysql, "sqlite": _query_sqlite}[self.engine]
        try:
            return run(self.driver_connection, statement, tuple(parameters))
        except TaskMQError:
            raise
        except Exception as error:  # each driver has its own classes
            raise translate(error) from error

    def transaction(self) -> AbstractContextManager[object]:
        return nullcontext()

    @contextmanager
    def in_utc(self) -> Iterator[None]:
        """Let MySQL return the values of a ``timestamp`` column in UTC."""
        if self.engine != "mysql":
            yield
            return
        self.query("SET @taskmq_zone = @@session.time_zone, time_zone = '+00:00'")
        try:
            yield
        finally:
            self.query("SET time_zone = @taskmq_zone")

    def close(self) -> None:
        """Leave the connection to its owner."""


def _query_postgresql(connection: Any, statement: str, parameters: tuple[Any, ...]) -> list[tuple[Any, ...]]:
    with caller_connection(connection) as caller:
        return list(caller.execute(statement if parameters else statement % (), parameters)[0])


def _query_mysql(connection: Any, statement: str, parameters: tuple[Any, ...]) -> list[tuple[Any, ...]]:
    def accepts(candidate: Any) -> bool:
        return is_mysqlclient(candidate) or isinstance(candidate, pymysql_driver().connection)

    user = driver_connection(connection, accepts, "a connection of PyMySQL or mysqlclient", ["aiomysql"])
    driver = mysqldb_driver() if is_mysqlclient(user) else pymysql_driver()
    with connection_lock(user), driver.cursor(user) as cursor:
        cursor.execute(statement, parameters)
        return list(cursor.fetchall())


def _query_sqlite(connection: Any, statement: str, parameters: tuple[Any, ...]) -> list[tuple[Any, ...]]:
    def run(user: sqlite3.Connection) -> list[tuple[Any, ...]]:
        with closing(user.cursor()) as cursor:
            cursor.row_factory = None  # the caller's connection may have its own
            return cursor.execute(statement % (("?",) * len(parameters)), parameters).fetchall()

    user = driver_connection(
        connection, lambda candidate: isinstance(candidate, sqlite3.Connection), "a sqlite3.Connection", ["aiosqlite"]
    )
    if isinstance(user, Awaited):
        return user.call_in_driver_thread(run)
    with connection_lock(user):
        return run(user)
