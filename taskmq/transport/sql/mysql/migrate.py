"""Migrate the schema of a MySQL or MariaDB database.

DDL commits implicitly, so a step is not atomic. When an interrupted step is run again, errors that say that a column,
index or constraint already exists are ignored.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from hashlib import sha1
from typing import Any

from taskmq.errors import TransportUnavailable
from taskmq.transport.sql.mysql.connection import connect, is_mariadb
from taskmq.transport.sql.mysql.drivers import MysqlCursor
from taskmq.transport.sql.mysql.errors import CONFLICTS, map_errors, number
from taskmq.transport.sql.mysql.settings import Settings
from taskmq.transport.sql.schema.migrations import COLLATIONS, LOCK, TRIES, Fill, MakePlan, Migrator, missing_names
from taskmq.transport.sql.schema.plan import store_plan

OTHER_MIGRATION_TIMEOUT = 3600
"""Seconds to wait for another migration of the same database."""
_DEADLOCK = 1213
_DONE = frozenset({1060, 1061, 1091, 1826, 3822})
"""Errors meaning that a column, index or constraint already exists, or that there is none to drop."""


def lock_name(database: str) -> str:
    """Return the name of the migration lock. It is hashed because MySQL allows only 64 characters."""
    return f"taskmq migrate {sha1(database.encode(), usedforsecurity=False).hexdigest()}"  # SHA1() is gone in MySQL 9.6


class MysqlBackend:
    """Runs migrations on one autocommit connection. ``error`` is the base class of the driver's errors."""

    def __init__(self, cursor: MysqlCursor, error: type[Exception]) -> None:
        self._cursor = cursor
        self._error = error

    def lock(self) -> None:
        name = lock_name(self.query("SELECT DATABASE()"))
        if not self.query(f"SELECT GET_LOCK('{name}', {OTHER_MIGRATION_TIMEOUT})"):
            raise TransportUnavailable(
                f"another migration of this database has been running for {OTHER_MIGRATION_TIMEOUT} s: "
                "try again when it has ended"
            )
        self._cursor.execute(f"SET SESSION lock_wait_timeout={LOCK:.0f}, innodb_lock_wait_timeout={LOCK:.0f}")

    def _read_rows(self, statement: str) -> Sequence[Sequence[Any]]:
        self._cursor.execute(statement)
        return self._cursor.fetchall()

    def query(self, statement: str) -> Any:
        rows = self._read_rows(statement)
        return rows[0][0] if rows else None

    def lacks(self, names: Iterable[str]) -> list[str]:
        return missing_names("mysql", self._read_rows, names)

    def together(self, statements: Sequence[str]) -> None:
        """Run statements one by one, retrying each that cannot get its locks quickly."""
        for statement in statements:
            self._execute_with_retries(statement)

    def alone(self, statements: Sequence[str]) -> None:
        """Run each statement with retries. An online index build still locks the table at its start and end."""
        for statement in statements:
            self._execute_with_retries(statement)

    def fill(self, fill: Fill) -> None:
        """Run a backfill. The server detects deadlocks immediately, and the statement is then retried."""
        for rows in fill.pages(self.query):
            self._execute_with_retries(f"UPDATE {fill.table} SET {fill.assignments} WHERE {rows}")

    def _execute_with_retries(self, statement: str) -> None:
        for _ in range(TRIES):
            try:
                self._cursor.execute(statement)
                return
            except self._error as error:
                if number(error) in _DONE:
                    return
                if number(error) not in CONFLICTS:
                    raise
                time.sleep(0 if number(error) == _DEADLOCK else LOCK)
        raise TransportUnavailable(
            f"a table was in use for {TRIES * 2 * LOCK:.0f} s: a long transaction is open (taskmq doctor names "
            "it); try again, completed steps are kept"
        )


def open_migrator(url: str, make_plan: MakePlan = store_plan) -> Migrator:
    """Return the migrator for a ``mysql://`` or ``mariadb://`` URL."""
    settings = Settings(url)
    driver = settings.driver

    @contextmanager
    def backend() -> Iterator[MysqlBackend]:
        with closing(connect(settings)) as connection, map_errors(driver.error), driver.cursor(connection) as cursor:
            yield MysqlBackend(cursor, driver.error)

    with closing(connect(settings)) as connection:
        collation = COLLATIONS["mariadb" if is_mariadb(connection) else "mysql"]
    return Migrator(backend, make_plan("mysql", collation))
