"""Create an empty database of each kind for servers under test."""

from contextlib import closing
from pathlib import Path

from sqlalchemy import inspect

from taskmq._model.ids import new_id
from taskmq._server.database.engine import Database
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server

KINDS = ("sqlite", "postgresql", "mariadb")


def database(kind: str, path: Path) -> str:
    """The URL of a new database."""
    name = f"server_{new_id()}"
    if kind == "postgresql":
        postgres = postgres_server()
        postgres.execute(f"CREATE SCHEMA {name}")
        return postgres.url(name)
    if kind == "mariadb":
        mariadb = mariadb_server()
        mariadb.execute(f"CREATE DATABASE {name}")
        return mariadb.url(name)
    return f"sqlite:///{path / 'server.db'}?synchronous=off"


def shape(url: str) -> dict[str, tuple[set[str], set[str | None]]]:
    """The tables of a database, with the names of their columns and indexes."""
    with closing(Database(url)) as database, database.read() as connection:
        inspector = inspect(connection)
        return {
            table: (
                set(connection.exec_driver_sql(f"SELECT * FROM {table} LIMIT 0").keys()),
                {index["name"] for index in inspector.get_indexes(table)},
            )
            for table in inspector.get_table_names()
        }
