"""Migrate the schema of a PostgreSQL database."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import psycopg

from taskmq.errors import ConfigError, TransportUnavailable
from taskmq.transport.sql.postgresql.connection import plain_connection
from taskmq.transport.sql.postgresql.errors import map_errors
from taskmq.transport.sql.postgresql.pipeline import is_pooled
from taskmq.transport.sql.postgresql.settings import Settings
from taskmq.transport.sql.schema.migrations import LOCK, TRIES, Fill, MakePlan, Migrator, missing_names
from taskmq.transport.sql.schema.plan import store_plan

PASSES, PAUSE = 2400, 0.05
"""How often a backfill returns to a page with locked rows, and the seconds between attempts to get a lock."""
_LEFT_OPEN = "a long transaction is open (taskmq doctor names it); try again, completed steps are kept"
_ONE_AT_A_TIME = "SELECT pg_try_advisory_lock(hashtextextended('taskmq migrate', 0))"


class PgBackend:
    """Runs migrations on one autocommit connection."""

    def __init__(self, connection: psycopg.Connection[tuple[Any, ...]], server_name: str) -> None:
        self._connection = connection
        self._server_name = server_name

    def lock(self) -> None:
        """Poll for the migration lock. CREATE INDEX CONCURRENTLY would wait for a statement that blocked on it."""
        if is_pooled(self._connection):
            raise ConfigError(
                f"{self._server_name} is a pooler: connect directly, because a migration keeps a lock and settings in "
                "its session"
            )
        while not self.query(_ONE_AT_A_TIME):
            time.sleep(PAUSE)

    def query(self, statement: str) -> Any:
        row = self._connection.execute(statement, prepare=False).fetchone()
        return row[0] if row else None

    def lacks(self, names: Iterable[str]) -> list[str]:
        return missing_names("postgresql", lambda query: self._connection.execute(query, prepare=False), names)

    def together(self, statements: Sequence[str]) -> None:
        """Run statements in one transaction, which rolls back and retries if it cannot get its locks quickly."""
        self._wait_at_most(LOCK)
        for _ in range(TRIES):
            with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
                with self._connection.transaction():
                    for statement in statements:
                        with suppress(psycopg.errors.DuplicateColumn), self._connection.transaction():
                            self._connection.execute(statement, prepare=False)
                return
            time.sleep(LOCK)
        raise TransportUnavailable(f"a table was in use for {TRIES * 2 * LOCK:.0f} s: {_LEFT_OPEN}")

    def fill(self, fill: Fill) -> None:
        """Backfill, skipping locked rows and returning to them later.

        Never waiting for a row avoids deadlocks, which take a second to detect.
        """
        self._wait_at_most(LOCK)
        for rows in fill.pages(self.query):
            self._fill_page(fill, rows)

    def _fill_page(self, fill: Fill, rows: str) -> None:
        free = f"SELECT {fill.key} FROM {fill.table} WHERE {rows} ORDER BY {fill.key} FOR UPDATE SKIP LOCKED"
        update = f"UPDATE {fill.table} SET {fill.assignments} WHERE {fill.key} = ANY(ARRAY({free}))"
        for _ in range(PASSES):
            with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
                self._connection.execute(update, prepare=False)
                if self.query(f"SELECT 1 FROM {fill.table} WHERE {rows} LIMIT 1") is None:
                    return
            time.sleep(PAUSE)
        raise TransportUnavailable(f"rows of {fill.table} were locked for {PASSES * PAUSE:.0f} s: {_LEFT_OPEN}")

    def alone(self, statements: Sequence[str]) -> None:
        """Run statements outside a transaction, without a lock timeout, and start again after a deadlock.

        A concurrent index build waits for older snapshots, so it deadlocks with an ANALYZE that waits for its table.
        It then leaves an invalid index, which an earlier statement drops.
        """
        self._wait_at_most(0)
        for _ in range(TRIES):
            with suppress(psycopg.errors.DeadlockDetected):
                for statement in statements:
                    self._connection.execute(statement, prepare=False)
                return
        raise TransportUnavailable(
            f"the migration was in a deadlock {TRIES} times (see the server's log); try again, completed steps are kept"
        )

    def _wait_at_most(self, seconds: float) -> None:
        """Set the lock timeout. 0 disables it."""
        self._connection.execute(f"SET lock_timeout='{seconds:g}s'")


def open_migrator(url: str, make_plan: MakePlan = store_plan) -> Migrator:
    """Return the migrator for a ``postgresql://`` URL."""
    settings = Settings(url)

    @contextmanager
    def backend() -> Iterator[PgBackend]:
        with plain_connection(settings, psycopg.Connection) as connection, map_errors():
            yield PgBackend(connection, settings.server_name)

    return Migrator(backend, make_plan("postgresql"))
