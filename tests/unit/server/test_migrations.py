"""Server migrations: intermediate versions and concurrent runs."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import text

from taskmq._server.database import migrations
from taskmq._server.database.engine import Database
from taskmq._stores.registry import open_store
from taskmq._stores.sql.constants import LINE_INDEX
from tests.unit.server.databases import KINDS, database, shape


@pytest.fixture(params=KINDS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database(request.param, tmp_path)


def test_every_way_up_and_down_leads_to_the_same_tables(url: str) -> None:
    assert migrations.up(url) == migrations.LATEST
    new = shape(url)
    for step in range(migrations.LATEST):
        assert migrations.down(url, step) == migrations.LATEST - step
        assert migrations.up(url) == migrations.LATEST - step
        assert shape(url) == new
    for step in range(1, migrations.LATEST):
        migrations.down(url, 0)
        assert migrations.up(url, step) == step
        assert migrations.up(url) == migrations.LATEST - step
        assert shape(url) == new
    migrations.down(url, 0)
    assert shape(url).keys() <= {"sqlite_sequence"}


def test_server_needs_no_optional_table(url: str) -> None:
    """On MySQL, a table on which the user has no privileges is missing from its view too."""
    migrations.up(url)
    run_by_hand(url, ["DROP TABLE IF EXISTS taskmq_calls"])
    assert migrations.status(url).ready


def test_unversioned_table_is_added(url: str) -> None:
    migrations.up(url)
    new = shape(url)
    run_by_hand(url, [f"DROP TABLE {name}" for name in migrations.ADDED])
    schema_status = migrations.status(url)
    assert (schema_status.ready, schema_status.pending) == (False, 1)
    assert migrations.up(url) == 1
    assert shape(url) == new


def test_server_is_not_ready_without_an_index_that_its_store_needs(url: str) -> None:
    migrations.up(url)
    run_by_hand(url, [f"DROP INDEX {LINE_INDEX}" + " ON taskmq_tasks" * url.startswith(("mysql", "mariadb"))])
    assert not migrations.status(url).ready
    assert migrations.up(url) == 1
    assert migrations.status(url).ready


def test_concurrent_migrations_run_once(url: str) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(migrations.up, [url] * 4))
    with closing(Database(url)) as database, database.read() as connection:
        assert connection.execute(text("SELECT count(*) FROM taskmq_migrations")).scalar() == migrations.LATEST
        assert connection.execute(text("SELECT count(*) FROM taskmq_schema")).scalar() == 1


def run_by_hand(url: str, statements: list[str]) -> None:
    with closing(Database(url)) as database, database.write() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def test_the_statements_can_be_run_by_hand(url: str) -> None:
    run_by_hand(url, migrations.statements(url))
    assert migrations.status(url).pending == 0
    open_store(url).close()


def test_interrupted_migration_is_completed(url: str) -> None:
    statements = migrations.statements(url)
    run_by_hand(url, statements[: len(statements) // 3])
    assert migrations.up(url) == migrations.LATEST
    open_store(url).close()


def test_a_newer_database_is_left_alone(url: str) -> None:
    migrations.up(url)
    run_by_hand(url, [f"UPDATE taskmq_migrations SET version={migrations.LATEST + 1} WHERE version=1"])
    before = shape(url)
    with pytest.raises(migrations.NewerDatabase, match="upgrade taskmq"):
        migrations.up(url)
    with pytest.raises(migrations.NewerDatabase, match="upgrade taskmq"):
        migrations.down(url, 0)
    assert shape(url) == before
