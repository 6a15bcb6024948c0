"""Store failures that an operator can fix are outages: workers log them once, keep retrying and log the recovery.

A worker may also start before its store does, for example at boot or when a deployment restarts both.
"""

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from taskmq import App
from taskmq._stores.registry import open_schema, open_store
from taskmq._worker.services import health
from taskmq.errors import ConfigError
from tests.stores.redis.helpers import admin, documented_rules, own_server
from tests.stores.sql.server_faults import Mariadb, Postgres, private_server
from tests.support.servers import free_port

SHOP = """
import os
from taskmq import App, QueueConfig
app = App(os.environ["STORE"], queues={"default": QueueConfig(weight=2)})

@app.task
def pack(order: int) -> int:
    return order
"""
Do = Callable[[], object]


@dataclass
class Place:
    """A dedicated server. Each item of ``ills`` is a worker's error text, a way to cause it and a way to fix it."""

    url: str
    halt: Do
    start: Do
    ills: list[tuple[str, Do, Do]]


def _redis(stack: ExitStack) -> Place:
    server = stack.enter_context(
        own_server("--appendonly", "yes", "--user", "app", "on", ">right", *documented_rules())
    )

    def user(*rules: str) -> None:
        admin(server, "ACL", "SETUSER", "app", *rules)

    def leave_out(*rules: str) -> None:
        user(*rules)
        admin(server, "CLIENT", "KILL", "USER", "app")

    def run(*command: str) -> Do:
        return partial(admin, server, *command)

    return Place(
        server.url().replace("unix://", "unix://app:right@"),
        server.kill,
        server.start,
        [
            ("refuses the user name or password", partial(leave_out, "<right"), partial(user, ">right")),
            ("see its ACL", partial(user, "-@write"), partial(user, "+@write")),
            ("read-only replica", run("REPLICAOF", "127.0.0.1", str(free_port())), run("REPLICAOF", "NO", "ONE")),
        ],
    )


def _postgresql(stack: ExitStack) -> Place:
    side = private_server("postgresql")
    assert isinstance(side, Postgres)
    location = side.new_location()
    url, user, writer = side.url(location), side.create_password_user(), side.create_writer(location)
    side.execute(f"GRANT {writer} TO {user}")
    for objects, rights in (("TABLES", "SELECT, INSERT, UPDATE, DELETE"), ("SEQUENCES", "USAGE")):
        side.execute(f"ALTER DEFAULT PRIVILEGES IN SCHEMA {location} GRANT {rights} ON {objects} TO {writer}")

    def leave_out(statement: str) -> None:
        side.execute(statement)
        side.kill_sessions(location, 99)

    def run(statement: str) -> Do:
        return partial(side.execute, statement)

    return Place(
        side.url(location, user=f"{user}:right"),
        side.halt,
        side.start,
        [
            (
                "check user, password",
                partial(leave_out, f"ALTER ROLE {user} PASSWORD 'other'"),
                run(f"ALTER ROLE {user} PASSWORD 'right'"),
            ),
            ("may not do this", run(f"REVOKE {writer} FROM {user}"), run(f"GRANT {writer} TO {user}")),
            (
                "the server is read-only",
                partial(leave_out, f"ALTER ROLE {user} SET default_transaction_read_only=on"),
                partial(leave_out, f"ALTER ROLE {user} RESET default_transaction_read_only"),
            ),
            ("run taskmq migrate up", partial(open_schema(url).down, 0), open_schema(url).up),
        ],
    )


def _mariadb(stack: ExitStack) -> Place:
    side = private_server("mariadb")
    assert isinstance(side, Mariadb)
    location = side.new_location()
    url, user = side.url(location), side.create_password_user()
    rights = f"SELECT, INSERT, UPDATE, DELETE ON {location}.*"
    side.execute(f"GRANT {rights} TO {user}@localhost")

    def leave_out(statement: str) -> None:
        side.execute(statement)
        side.kill_sessions(location, 99)

    def run(statement: str) -> Do:
        return partial(side.execute, statement)

    return Place(
        side.url(location, user=f"{user}:right"),
        side.halt,
        side.start,
        [
            (
                "check user, password",
                partial(leave_out, f"ALTER USER {user}@localhost IDENTIFIED BY 'other'"),
                run(f"ALTER USER {user}@localhost IDENTIFIED BY 'right'"),
            ),
            (
                "grant the user its rights",
                partial(leave_out, f"REVOKE {rights} FROM {user}@localhost"),
                run(f"GRANT {rights} TO {user}@localhost"),
            ),
            ("the server is read-only", run("SET GLOBAL read_only=1"), run("SET GLOBAL read_only=0")),
            ("run taskmq migrate up", partial(open_schema(url).down, 0), open_schema(url).up),
        ],
    )


PLACES = {"redis": _redis, "postgresql": _postgresql, "mariadb": _mariadb}


def _start(url: str, folder: Path) -> subprocess.Popen[str]:
    (folder / "shop.py").write_text(SHOP)
    command, env = [sys.executable, "-m", "taskmq", "worker", "shop:app"], {**os.environ, "STORE": url}
    return subprocess.Popen(command, cwd=folder, env=env, stderr=subprocess.PIPE, text=True)


@contextmanager
def _worker(url: str, folder: Path) -> Iterator[subprocess.Popen[str]]:
    """A worker whose start waits for its store, as it says."""
    with _start(url, folder) as process:
        try:
            _until(process, "waiting for it before starting")
            yield process
        finally:
            process.kill()


def _until(process: Any, expected_text: str) -> list[str]:
    """The warnings of its log up to the line with these words."""
    log_lines = []
    for line in process.stderr:
        if " WARNING " in line:
            log_lines.append(line)
        if expected_text in line:
            return log_lines
    raise AssertionError(f"the worker has ended, and has not said {expected_text!r}")


@pytest.mark.parametrize("name", PLACES)
def test_worker_survives_recoverable_config_errors(name: str, tmp_path: Path) -> None:
    """A worker that is rejected at startup waits, and stops promptly on request. While its server is down it is alive
    but not ready. It logs each later fault and recovery once, and then resumes work.
    """
    with ExitStack() as stack:
        backend = PLACES[name](stack)
        _, hurt, repair = backend.ills[-1]
        hurt()
        with _worker(backend.url, tmp_path) as stopped_worker:
            stopped_worker.send_signal(signal.SIGTERM)
            assert stopped_worker.wait(20) == 0
        repair()
        backend.halt()
        with _worker(backend.url, tmp_path) as worker:
            if sys.platform == "linux":
                assert health.ask(worker.pid, health.ALIVE) == health.ALIVE
                assert "waiting for its store" in health.ask(worker.pid, health.READY)
            backend.start()
            with App(backend.url) as app:
                pack = app.ref("shop.pack")
                assert pack.enqueue(8).result(timeout=60) == 8
                assert app.queue("default").stats().config.weight == 2
                for number, (expected_error, hurt, repair) in enumerate(
                    [("", backend.halt, backend.start), *backend.ills]
                ):
                    hurt()
                    log_lines = _until(worker, expected_error or " WARNING ")
                    repair()
                    log_lines += _until(worker, "is available again")
                    assert len([line for line in log_lines if expected_error in line]) == 1, log_lines
                    assert pack.enqueue(number).result(timeout=60) == number
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(60) == 0


@pytest.mark.parametrize(
    ("option", "version", "expected_error"), [("?colour=red", 2, "colour"), ("", 99, "upgrade taskmq")]
)
def test_unrecoverable_error_aborts_startup(option: str, version: int, expected_error: str, tmp_path: Path) -> None:
    """An unknown option of the URL, and a newer schema: one line and exit code 2."""
    file = tmp_path / "q.db"
    with App(f"sqlite:///{file}") as app:
        app.store.now()
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("UPDATE taskmq_schema SET version=?", (version,))
        connection.commit()
    with _start(f"sqlite:///{file}{option}", tmp_path) as worker:
        _, stderr = worker.communicate(timeout=60)
    assert worker.returncode == 2
    assert expected_error in stderr.splitlines()[-1]


def test_foreign_tasks_table_is_rejected(tmp_path: Path) -> None:
    """Another program's ``taskmq_tasks`` is rejected by name, and no tables are created."""
    file = tmp_path / "q.db"
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("CREATE TABLE taskmq_tasks (id, payload)")
        with pytest.raises(ConfigError, match=r"q\.db: .* another program \(table taskmq_tasks\)"):
            open_store(f"sqlite:///{file}")
        assert connection.execute("SELECT name FROM sqlite_master").fetchall() == [("taskmq_tasks",)]
