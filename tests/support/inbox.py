"""A database with an inbox table, as the application that inserts its rows reaches it."""

import json
import sqlite3
import uuid
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from taskmq._app.inbox.schema import DIALECTS, create_statements
from taskmq._stores.registry import open_schema
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server

ENGINES = ("sqlite", "postgresql", "mariadb")


class Sender:
    """A connection in autocommit mode to a new database. With ``has_store``, that also has taskmq's tables."""

    def __init__(self, engine: str, folder: Path, *, has_store: bool = True, name: str = "shop_inbox") -> None:
        self.engine, self.name, self.location = engine, name, f"inbox_{uuid.uuid4().hex}"
        self._dialect_name = "mysql" if engine == "mariadb" else engine
        self.table = DIALECTS[self._dialect_name].quote(name).replace("%", "%%")
        self._path = folder / f"{self.location}.db"
        if engine == "sqlite":
            self.url = f"sqlite:///{self._path}"
        elif engine == "postgresql":
            postgres_server().execute(f"CREATE SCHEMA {self.location}")
            self.url = postgres_server().url(self.location)
        else:
            mariadb_server().execute(f"CREATE DATABASE {self.location}")
            self.url = mariadb_server().url(self.location)
        if has_store and engine != "sqlite":
            open_schema(self.url).up()
        self.connection = self.connect()
        self.create_table()

    def connect(self) -> Any:
        """Open another connection in autocommit mode."""
        if self.engine == "sqlite":
            return sqlite3.connect(self._path, isolation_level=None, timeout=20, check_same_thread=False)
        if self.engine == "postgresql":
            import psycopg

            return psycopg.connect(postgres_server().dsn(), autocommit=True, options=f"-csearch_path={self.location}")
        return mariadb_server()._connect(self.location)

    def create_table(self) -> None:
        for statement in create_statements(self._dialect_name, self.name):
            self.execute(statement.replace("%", "%%"))

    def execute(self, statement: str, *parameters: Any, connection: Any = None) -> list[tuple[Any, ...]]:
        """Run a statement with the placeholder ``%s``, and return its rows."""
        if self.engine == "sqlite":
            statement %= ("?",) * len(parameters)
        with closing((connection or self.connection).cursor()) as cursor:
            cursor.execute(statement, parameters)
            return list(cursor.fetchall()) if cursor.description else []

    def insert(self, handler: str, arguments: Any = (), customer: str = "", *, connection: Any = None) -> None:
        self.insert_many([(handler, arguments, customer)], connection=connection)

    def insert_many(self, rows: Sequence[tuple[str, Any, str]], *, connection: Any = None) -> None:
        values = ", ".join(["(%s, %s, %s)"] * len(rows))
        parameters = [part for handler, value, customer in rows for part in (handler, json.dumps(value), customer)]
        statement = f"INSERT INTO {self.table} (handler, arguments, customer) VALUES {values}"
        self.execute(statement, *parameters, connection=connection)

    def errors(self) -> list[str | None]:
        """Return the column ``error`` of every row."""
        return [error for (error,) in self.execute(f"SELECT error FROM {self.table} ORDER BY id")]

    def close(self) -> None:
        """Close the connection and drop the database."""
        self.connection.close()
        if self.engine == "postgresql":
            import psycopg

            statement = f"DROP SCHEMA {self.location} CASCADE"
            try:
                postgres_server().execute(statement)
            except psycopg.errors.DeadlockDetected:  # the server can still run the last statement of a closed app
                postgres_server().execute(statement)
        elif self.engine == "mariadb":
            mariadb_server().execute(f"DROP DATABASE {self.location}")
