"""Fault injection for PostgreSQL and MariaDB servers."""

import atexit
import shutil
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Protocol

import psycopg
import pymysql
import pytest

from taskmq._stores.sql.mysql import diagnostics as mysql_checkup
from taskmq._stores.sql.mysql.session import MysqlSession
from taskmq._stores.sql.postgresql import diagnostics as postgresql_checkup
from taskmq._stores.sql.postgresql.session import PgSession
from tests.support.mariadb_server import MariadbServer, mariadb_server
from tests.support.mysqldb import need_mysqldb
from tests.support.servers import openssl
from tests.support.sql_servers import PostgresServer, postgres_server
from tests.support.waiting import until


class FaultableServer(Protocol):
    """A database server, with the operations that tests need to inject faults.

    A *location* is a schema on PostgreSQL and a database on MariaDB.
    """

    server: Any
    session: type[Any]
    deadlock: Exception
    """The driver's error for a transaction that the server has rolled back."""
    connection_lost: Exception
    """The driver's error for a lost connection."""

    def url(self, location: str, **options: str) -> str:
        """Return the URL of the store in a location."""
        ...

    def new_location(self) -> str:
        """Return a location with taskmq's tables and no rows."""
        ...

    def location_without_tables(self) -> str:
        """Return a location that has never been migrated."""
        ...

    def execute(self, statement: str, location: str | None = None) -> list[tuple[Any, ...]]:
        """Run a statement as the administrator, and return its rows."""
        ...

    def connect(self, location: str) -> Any:
        """Open an administrator's connection without autocommit."""
        ...

    def create_reader(self, location: str) -> str:
        """Create a user who may only read, and return the name."""
        ...

    def create_writer(self, location: str) -> str:
        """Create a user with only the privileges that a worker needs, and return the name."""
        ...

    def create_password_user(self) -> str:
        """Create a user whose password is ``right``, and return the name."""
        ...

    def kill_sessions(self, location: str, count: int) -> None:
        """Terminate up to ``count`` random connections of the store in this location."""
        ...

    def has_lock_waiter(self) -> bool:
        """Return whether a transaction waits for a lock."""
        ...

    def treat_transactions_as_old(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make the checkup report every open transaction as an old one."""
        ...

    def restart(self, *, crash: bool) -> None:
        """Stop the server and start it again."""
        ...

    def halt(self) -> None:
        """Stop the server."""
        ...

    def start(self) -> None:
        """Start the server after ``halt``."""
        ...


class Postgres:
    """``FaultableServer`` for PostgreSQL."""

    session = PgSession
    deadlock = psycopg.errors.DeadlockDetected("met")
    connection_lost = psycopg.OperationalError("the connection was cut")

    def __init__(self, server: PostgresServer) -> None:
        self.server = server
        self.start, self.restart, self.halt = server.start, server.restart, server.halt

    def url(self, location: str, **options: str) -> str:
        return self.server.url(None if location == "nowhere" else location, **options)

    def new_location(self) -> str:
        return self.server.place(uuid.uuid4().hex)

    def location_without_tables(self) -> str:
        self.server.execute("CREATE SCHEMA IF NOT EXISTS nothing_here")
        return "nothing_here"

    def execute(self, statement: str, location: str | None = None) -> list[tuple[Any, ...]]:
        return self.server.execute(statement, location or "public")

    def connect(self, location: str) -> Any:
        connection = psycopg.connect(self.server.dsn(), options=f"-csearch_path={location}")
        connection.execute("SET deadlock_timeout='10s'")  # the other transaction detects the deadlock first
        return connection

    def _role(self, *grants: str) -> str:
        name = f"user_{uuid.uuid4().hex[:8]}"
        self.execute(f"CREATE ROLE {name} LOGIN")
        for grant in grants:
            self.execute(f"{grant} TO {name}")
        return name

    def create_reader(self, location: str) -> str:
        return self._role(f"GRANT USAGE ON SCHEMA {location}", f"GRANT SELECT ON ALL TABLES IN SCHEMA {location}")

    def create_writer(self, location: str) -> str:
        rights = f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {location}"
        return self._role(
            f"GRANT USAGE ON SCHEMA {location}", rights, f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA {location}"
        )

    def create_password_user(self) -> str:
        if not self.execute("SELECT 1 FROM pg_roles WHERE rolname='secret'"):
            self.execute("CREATE ROLE secret LOGIN PASSWORD 'right'")
            rules = Path(self.server.folder, "data", "pg_hba.conf")
            rules.write_text("local all secret scram-sha-256\n" + rules.read_text())
            self.execute("SELECT pg_reload_conf()")
            until(self._requires_password, "the server does not ask for the password")
        return "secret"

    def _requires_password(self) -> bool:
        with suppress(psycopg.OperationalError):
            psycopg.connect(f"host={self.server.folder} user=secret dbname=postgres").close()
            return False
        return True

    def kill_sessions(self, location: str, count: int) -> None:
        self.execute(
            "SELECT pg_terminate_backend(pid) FROM (SELECT pid FROM pg_stat_activity WHERE application_name='taskmq' "
            f"ORDER BY random() LIMIT {count}) victims"
        )

    def has_lock_waiter(self) -> bool:
        return bool(self.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event_type='Lock'"))

    def treat_transactions_as_old(self, monkeypatch: pytest.MonkeyPatch) -> None:
        old, immediately = f"secs => {postgresql_checkup.OLD_TRANSACTION}", "secs => 0"
        monkeypatch.setattr(postgresql_checkup, "OLDEST", postgresql_checkup.OLDEST.replace(old, immediately))


class Mariadb:
    """``FaultableServer`` for MariaDB."""

    session = MysqlSession
    deadlock = pymysql.OperationalError(1213, "Deadlock found when trying to get lock")
    connection_lost = pymysql.OperationalError(2013, "Lost connection to MySQL server during query")

    def __init__(self, server: MariadbServer) -> None:
        self.server = server
        self.start, self.restart, self.halt = server.start, server.restart, server.halt

    def url(self, location: str, **options: str) -> str:
        return self.server.url(options.pop("database", location), **options)

    def new_location(self) -> str:
        return self.server.place(uuid.uuid4().hex)

    def location_without_tables(self) -> str:
        self.server.execute("CREATE DATABASE IF NOT EXISTS nothing_here")
        return "nothing_here"

    def execute(self, statement: str, location: str | None = None) -> list[tuple[Any, ...]]:
        return self.server.execute(statement, location)

    def connect(self, location: str) -> Any:
        parameters = {"unix_socket": self.server.socket, "user": "root", "charset": "utf8mb4"}
        return _PsycopgLike(pymysql.connect(**parameters, database=location))

    def _user(self, rights: str, location: str) -> str:
        name = f"user_{uuid.uuid4().hex[:8]}"
        self.execute(f"CREATE USER {name}@localhost")
        self.execute(f"GRANT {rights} ON {location}.* TO {name}@localhost")
        return name

    def create_reader(self, location: str) -> str:
        return self._user("SELECT", location)

    def create_writer(self, location: str) -> str:
        return self._user("SELECT, INSERT, UPDATE, DELETE", location)

    def create_password_user(self) -> str:
        self.execute("CREATE OR REPLACE USER secret@localhost IDENTIFIED BY 'right'")
        return "secret"

    def kill_sessions(self, location: str, count: int) -> None:
        sessions = f"SELECT id FROM information_schema.processlist WHERE db='{location}' ORDER BY RAND() LIMIT {count}"
        for (session,) in self.execute(sessions):
            with suppress(pymysql.Error):  # the connection has already closed
                self.execute(f"KILL {session}")

    def has_lock_waiter(self) -> bool:
        # not from innodb_trx, whose cache is not refreshed while it is polled
        return bool(self.execute("SHOW GLOBAL STATUS WHERE variable_name='innodb_row_lock_current_waits' AND value>0"))

    def treat_transactions_as_old(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(mysql_checkup, "OLD_TRANSACTION", 0)


class MariadbWithTls(Mariadb):
    """A separate MariaDB server, which the store reaches through mysqlclient and TLS."""

    def __init__(self) -> None:
        need_mysqldb()
        folder = Path(tempfile.mkdtemp(prefix="taskmq-tls-"))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "key.pem")
        openssl(folder, "req", "-x509", *key, "-out", "cert.pem", "-subj", "/CN=localhost")
        super().__init__(MariadbServer(f"--ssl-cert={folder}/cert.pem", f"--ssl-key={folder}/key.pem"))

    def url(self, location: str, **options: str) -> str:
        return super().url(location, scheme="mariadb+mysqldb", ssl_mode="required", **options)


class _PsycopgLike:
    """A PyMySQL connection with psycopg's interface."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def execute(self, statement: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)

    def commit(self) -> None:
        self._connection.commit()

    def __enter__(self) -> _PsycopgLike:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()


def shared_server(name: str) -> FaultableServer:
    """Return the server of this kind that the tests of this process share."""
    return Mariadb(mariadb_server()) if name == "mariadb" else Postgres(postgres_server())


@cache
def private_server(name: str) -> FaultableServer:
    """Return a separate server that tests may stop and start."""
    if name == "mysqlclient-tls":
        return MariadbWithTls()
    return Mariadb(MariadbServer()) if name == "mariadb" else Postgres(PostgresServer())


@contextmanager
def lost_commit(server: FaultableServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let the next COMMIT succeed, and close its connection before the response arrives."""
    commit = server.session.commit

    def commit_and_disconnect(session: Any) -> None:
        monkeypatch.setattr(server.session, "commit", commit)
        commit(session)
        session.committing = True
        connection = getattr(session, "_connection", None) or session._cursor.connection
        connection.close()
        raise server.connection_lost

    with monkeypatch.context():
        monkeypatch.setattr(server.session, "commit", commit_and_disconnect)
        yield
    monkeypatch.setattr(server.session, "commit", commit)
