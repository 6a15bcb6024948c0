"""A URL that leads to another kind of server, or to another program's tasks."""

import socket
import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskmq import App
from taskmq._stores.registry import open_schema, open_store
from taskmq.cli.main import cli
from taskmq.errors import ConfigError, TaskMQError
from tests.stores.redis.helpers import admin, own_server, work_off
from tests.stores.sql.server_faults import shared_server
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.silent_proxy import SilentProxy
from tests.support.sql_servers import postgres_server

URLS = {
    "Redis or Valkey": "redis://:secret@127.0.0.1:{port}",
    "PostgreSQL": "postgresql://me:secret@127.0.0.1:{port}/db",
    "MySQL or MariaDB": "mysql://me:secret@127.0.0.1:{port}/db",
}


def _to(path: str) -> Callable[[], socket.socket]:
    def connect() -> socket.socket:
        line = socket.socket(socket.AF_UNIX)
        line.connect(path)
        return line

    return connect


class WebServer(ThreadingHTTPServer):
    """One that says nothing about clients which leave."""

    def handle_error(self, request: object, client_address: object) -> None:
        pass


@pytest.fixture(scope="module")
def ports() -> Iterator[dict[str, int]]:
    """A port of each kind of server."""
    sockets = {
        "Redis or Valkey": redis_server().socket,
        "PostgreSQL": f"{postgres_server().folder}/.s.PGSQL.5432",
        "MySQL or MariaDB": mariadb_server().socket,
    }
    doors = {kind: SilentProxy(_to(path)) for kind, path in sockets.items()}
    with WebServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as web:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        yield {**{kind: listener.port for kind, listener in doors.items()}, "a web server": web.server_port}
        web.shutdown()
    for listener in doors.values():
        listener.close()


def test_wrong_server_type_raises_an_error_with_its_address(ports: dict[str, int]) -> None:

    def refusal(pair: tuple[str, str]) -> str:
        actual_kind, expected_kind = pair
        with pytest.raises(TaskMQError) as caught, App(URLS[expected_kind].format(port=ports[actual_kind])) as app:
            app.ref("h").enqueue()
        return str(caught.value)

    pairs = [
        (actual_kind, expected_kind) for actual_kind in ports for expected_kind in URLS if actual_kind != expected_kind
    ]
    with ThreadPoolExecutor(len(pairs)) as pool:
        errors = list(pool.map(refusal, pairs))
    for (actual_kind, _), text in zip(pairs, errors, strict=True):
        assert f"127.0.0.1:{ports[actual_kind]}" in text
        assert "secret" not in text
    url = URLS["Redis or Valkey"].format(port=ports["MySQL or MariaDB"])
    invocation = CliRunner().invoke(cli, ["status", "--url", url], prog_name="taskmq")
    assert invocation.exit_code == 4
    assert len(invocation.stderr.splitlines()) == 1
    assert f"127.0.0.1:{ports['MySQL or MariaDB']}" in invocation.stderr


# ── tasks of another program ──


def test_a_prefix_of_another_program_is_refused(tmp_path: Path) -> None:
    """If taskmq-py uses the default prefix, each operation asks for another prefix, which then works."""
    with own_server() as server:
        admin(server, "SADD", "taskmq:queues", "default")
        admin(server, "ZADD", "taskmq:ready:default", "1", "1")
        with App(server.url()) as app:
            for operation in (app.ref("h").enqueue, app.store.stats, lambda: work_off(app.store, "default")):
                with pytest.raises(ConfigError, match=r"another program's tasks.*\?prefix="):
                    operation()
        with App(server.url("mine:")) as app:
            app.ref("h").enqueue()


@pytest.mark.parametrize("name", ["sqlite", "postgresql", "mariadb"])
def test_tables_of_another_program_are_refused(name: str, tmp_path: Path) -> None:
    """No tables are created next to those of taskmq-py, some of which have the same names."""
    tables = ["messages", "jobs", "idempotency", "leases", "workers"]
    if name == "sqlite":
        url = f"sqlite:///{tmp_path}/q.db"
        with closing(sqlite3.connect(tmp_path / "q.db")) as connection:
            for table in tables:
                connection.execute(f"CREATE TABLE {table}(id int PRIMARY KEY)")
        with pytest.raises(ConfigError, match=r"q\.db: .*another program"):
            open_store(url)
    else:
        side = shared_server(name)
        side.execute("CREATE SCHEMA theirs")
        for table in tables:
            side.execute(f"CREATE TABLE theirs.taskmq_{table}(id int PRIMARY KEY)")
        url = side.url("theirs")
        with pytest.raises(ConfigError, match="another program"):
            open_schema(url).up()
        with pytest.raises(ConfigError):
            open_store(url)
