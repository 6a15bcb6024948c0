"""Databases from the first release (released/) can be opened, drained, migrated and served."""

from contextlib import closing
from pathlib import Path

import httpx2
import pytest
from sqlalchemy import text

from taskmq._server.database import migrations
from taskmq._server.database.engine import Database
from taskmq._stores.base import Maintain
from taskmq._stores.connections.reconnect import RecoverableConfigError
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.constants import ADDED_COLUMNS, ADDED_TABLES
from taskmq._stores.sql.schema.migrations import COLLATIONS
from taskmq._stores.sql.statements.queue_ranking import QueueRanker
from taskmq.state import TaskState
from tests.stores.sql.helpers import acknowledge, claim
from tests.support.mariadb_server import mariadb_server
from tests.unit.server.commands import server
from tests.unit.server.databases import KINDS, database, shape

FOLDER = Path(__file__).with_name("released")
TOKEN = "tmq_c28a77533bd7b813_F4oeGJe2BCwT7tTVpZFPoVcZaaTVrWfIPzjHePI9DjE"
SERVED = "01a29fa36114763f8be614a54f4ba23c"
DONE, DEAD = "01a29fa360f476fda33bce27ed5afea2", "01a29fa360f476fda33bce27ed5afea3"
NUMBERS = {
    "sqlite": (),
    "postgresql": (
        "SELECT setval('taskmq_seq', 12)",
        "SELECT setval('taskmq_queues_queue_id_seq', 2)",
        "SELECT setval('taskmq_handlers_handler_id_seq', 3)",
    ),
    "mariadb": (
        "ALTER TABLE taskmq_seqs AUTO_INCREMENT=13",
        "INSERT INTO taskmq_guards(namespace, name) SELECT namespace, name FROM taskmq_queues",
    ),
}
"""Where each engine would be after these rows."""


@pytest.fixture(params=KINDS)
def released(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of such a database."""
    url = database(request.param, tmp_path)
    statements = [
        statement
        for name in (f"{request.param}.sql", "rows.sql")
        for statement in (FOLDER / name).read_text().removesuffix(";\n").split(";\n")
    ]
    if request.param == "mariadb" and mariadb_server().is_mysql:
        statements = [statement.replace(COLLATIONS["mariadb"], COLLATIONS["mysql"]) for statement in statements]
    with closing(Database(url)) as server_database, server_database.write() as connection:
        for statement in (*statements, *NUMBERS[request.param]):
            connection.exec_driver_sql(statement)
    return url


def test_store_asks_for_the_migration(released: str) -> None:
    """Workers treat the error as an outage, so they wait for the migration."""
    columns = [name for name in ADDED_COLUMNS if not name.startswith(ADDED_TABLES)]
    assert {f"add column {name}" for name in columns} <= set(open_schema(released).status().steps)
    if not released.startswith("sqlite"):  # a file is migrated when it is opened
        with pytest.raises(RecoverableConfigError, match=r"lacks .*taskmq_endings.*: run taskmq migrate up"):
            open_store(released)
        open_schema(released).up()
    with closing(open_store(released)) as store:
        assert len(claim(store, 1)) == 1
    assert open_schema(released).status().steps == []


@pytest.mark.parametrize("many", [1, QueueRanker.many])
def test_tasks_in_released_database_are_processed(released: str, many: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each task once, in its order, also by a claim from many queues; what had ended is known."""
    monkeypatch.setattr(QueueRanker, "many", many)
    open_schema(released).up()
    with closing(open_store(released)) as store:
        assert [info.state for info in store.get([DONE, DEAD]) if info] == [TaskState.SUCCEEDED, TaskState.FAILED]
        store.maintain(Maintain())
        done: list[str] = []
        while deliveries := claim(store, 1):
            done += [str(delivery.body) for delivery in deliveries]
            assert all(acknowledge(store, deliveries))
    assert "urgent" in done[0]
    order = [next(at for at, body in enumerate(done) if name in body) for name in ("first", "second")]
    assert order == sorted(order)
    assert len(done) == 9


def test_released_database_is_served_after_the_migration(released: str, tmp_path: Path) -> None:
    assert not migrations.status(released).ready
    migrations.up(released)
    assert migrations.status(released).ready
    with server(tmp_path, "--database", released) as (_, url):
        response = httpx2.get(f"{url}/v1/tasks/{SERVED}", headers={"Authorization": f"Bearer {TOKEN}"}, timeout=20)
    assert response.json()["data"]["state"] == "QUEUED"


def test_migrated_schema_matches_new_database(released: str, tmp_path: Path) -> None:
    assert migrations.up(released) == 1
    assert migrations.up(released) == 0
    (tmp_path / "new").mkdir()
    new = database(released.partition(":")[0], tmp_path / "new")
    migrations.up(new)
    assert shape(released) == shape(new)
    with closing(Database(released)) as server_database, server_database.read() as connection:
        migrations_applied = connection.execute(text("SELECT version, applied_at FROM taskmq_migrations")).all()
    assert {row.version: row.applied_at for row in migrations_applied} == dict.fromkeys(
        (1, 2, 3), 1_750_000_000_000_000
    )
