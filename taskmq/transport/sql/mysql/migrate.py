"""Migrate the schema of a MySQL or MariaDB database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from hashlib import sha1

from taskmq.errors import TransportUnavailable
from taskmq.transport.sql.mysql.connection import connect, is_mariadb
from taskmq.transport.sql.mysql.errors import map_errors
from taskmq.transport.sql.mysql.settings import Settings
from taskmq.transport.sql.schema.migrations import COLLATIONS, MakePlan, Migrator
from taskmq.transport.sql.schema.online import MysqlBackend
from taskmq.transport.sql.schema.plan import store_plan

OTHER_MIGRATION_TIMEOUT = 3600
"""Seconds to wait for another migration of the same database."""


def lock_name(database: str) -> str:
    """Return the name of the migration lock. It is hashed because MySQL allows only 64 characters."""
    return f"taskmq migrate {sha1(database.encode(), usedforsecurity=False).hexdigest()}"  # SHA1() is gone in MySQL 9.6


class _ExclusiveBackend(MysqlBackend):
    """A backend that excludes other migrations of the database."""

    def lock(self) -> None:
        name = lock_name(self.query("SELECT DATABASE()"))
        if not self.query(f"SELECT IS_FREE_LOCK('{name}')"):
            self._report_wait("another migration")
        if not self.query(f"SELECT GET_LOCK('{name}', {OTHER_MIGRATION_TIMEOUT})"):
            raise TransportUnavailable(
                f"another migration of this database has been running for {OTHER_MIGRATION_TIMEOUT} s: "
                "try again when it has ended"
            )


def open_migrator(url: str, make_plan: MakePlan = store_plan) -> Migrator:
    """Return the migrator for a ``mysql://`` or ``mariadb://`` URL."""
    settings = Settings(url)
    driver = settings.driver

    @contextmanager
    def backend() -> Iterator[MysqlBackend]:
        with closing(connect(settings)) as connection, map_errors(driver.error), driver.cursor(connection) as cursor:
            yield _ExclusiveBackend(cursor)

    with closing(connect(settings)) as connection:
        collation = COLLATIONS["mariadb" if is_mariadb(connection) else "mysql"]
    return Migrator(backend, make_plan("mysql", collation))
