"""URLs as hosting services and other libraries write them."""

from __future__ import annotations

import uuid
from contextlib import closing
from pathlib import Path

import pytest

from taskmq import App
from taskmq._utils.urls import sqlite_file
from taskmq.transport.registry import open_database, open_schema
from taskmq.transport.sql.postgresql.settings import Settings
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server


@pytest.mark.parametrize(
    ("scheme", "options"),
    [
        ("postgres", ""),
        ("postgresql+psycopg", ""),
        ("postgresql+psycopg2", ""),
        ("postgresql+asyncpg", "&ssl=disable&statement_cache_size=0"),
        ("mysql+pymysql", "&charset=utf8mb4"),
        ("mysql+aiomysql", ""),
        ("mariadb+mariadbconnector", ""),
        ("sqlite+aiosqlite", "?check_same_thread=false"),
    ],
)
def test_alias_opens_the_same_database(scheme: str, options: str, tmp_path: Path) -> None:
    if scheme.startswith("sqlite"):
        url = f"sqlite:///{tmp_path}/q.db"
    else:
        server = postgres_server() if scheme.startswith("postgres") else mariadb_server()
        url = server.url(server.place(uuid.uuid4().hex))
    alias = f"{scheme}:{url.partition(':')[2]}{options}"
    with App(alias) as app, App(url) as other:
        assert other.get(app.ref("h").enqueue(7).id).args == [7]
    assert sqlite_file(alias) == sqlite_file(url)
    assert open_schema(alias).status() == open_schema(url).status()
    with closing(open_database(alias)) as database, database.read() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM taskmq_tasks").scalar() == 1


def test_options_of_asyncpg_and_poolers_are_translated() -> None:
    settings = Settings("postgresql://db.example.com/shop?ssl=verify-full&pgbouncer=true")
    assert (settings.parameters["sslmode"], settings.prepared) == ("verify-full", False)
    assert Settings("postgresql://db.example.com/shop?ssl=true").parameters["sslmode"] == "require"
