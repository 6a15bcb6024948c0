"""Alembic projects keep taskmq's tables, and can create them in a revision."""

import io
from types import SimpleNamespace

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations

import taskmq.alembic
from taskmq import App, ConfigError
from taskmq._server.database import migrations
from taskmq._stores.sql.schema import online
from tests.support.databases import Database


def dropped_tables(op):
    changes = compare_metadata(op.get_context(), sqlalchemy.MetaData())
    return [change[1].name for change in changes if change[0] == "remove_table"]


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning", "ignore::UserWarning")
@pytest.mark.parametrize("driver", ["sqlite", "psycopg", "psycopg2", "asyncpg", "pymysql"])
def test_revisions_create_upgrade_and_drop_the_tables(driver, tmp_path):
    database = Database(driver, tmp_path)
    database.migrate(lambda op: op.create_table("orders", sqlalchemy.Column("id", sqlalchemy.Integer)))
    database.migrate(taskmq.alembic.upgrade)
    assert migrations.status(database.url).pending == 0
    with App(database.url) as app:
        task_id = app.ref("send").enqueue(7).id
    assert database.migrate(dropped_tables, include_name=taskmq.alembic.include_name) == ["orders"]

    database.migrate(lambda op: op.drop_table("taskmq_samples"))
    database.migrate(lambda op: op.drop_index("ix_taskmq_history_died", "taskmq_history"))
    assert migrations.status(database.url).pending == 1
    database.migrate(taskmq.alembic.upgrade)
    assert migrations.status(database.url).pending == 0
    with App(database.url) as app:
        assert app.get(task_id).args == [7]

    database.migrate(taskmq.alembic.downgrade)
    assert database.migrate(dropped_tables) == ["orders"]


def offline_sql(dialect_name):
    output = io.StringIO()
    context = MigrationContext.configure(dialect_name=dialect_name, opts={"as_sql": True, "output_buffer": output})
    taskmq.alembic.upgrade(Operations(context))
    return output.getvalue()


def test_offline_mode_prints_a_script_that_creates_the_tables(tmp_path):
    database = Database("psycopg", tmp_path)
    script = offline_sql("postgresql")
    database.migrate(lambda op: op.get_bind().connection.driver_connection.execute(script))
    assert migrations.status(database.url).pending == 0


def test_unsupported_database_is_rejected():
    with pytest.raises(ConfigError, match="no tables for oracle"):
        offline_sql("oracle")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "pymysql"])
def test_revision_yields_to_a_transaction_that_uses_the_tables_in_another_sequence(driver, tmp_path, monkeypatch):
    database = Database(driver, tmp_path)
    database.migrate(taskmq.alembic.upgrade)
    database.run_script("ALTER TABLE taskmq_queues DROP COLUMN share; ALTER TABLE taskmq_flows DROP COLUMN places;")
    url = database.sqlalchemy_url.replace("asyncpg", "psycopg")
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as worker:
        worker.exec_driver_sql("SELECT 1 FROM taskmq_flows")

        def finish_transaction(seconds):
            worker.exec_driver_sql("SELECT 1 FROM taskmq_queues")
            worker.commit()

        monkeypatch.setattr(online, "time", SimpleNamespace(sleep=finish_transaction))  # the pause before a retry
        database.migrate(taskmq.alembic.upgrade)
        assert not worker.in_transaction()
    assert migrations.status(database.url).pending == 0


def test_transaction_of_env_py_can_create_the_tables_but_not_upgrade_them(tmp_path):
    database = Database("psycopg", tmp_path)
    engine = sqlalchemy.create_engine(database.sqlalchemy_url, poolclass=sqlalchemy.NullPool)

    def run_revision():
        with engine.begin() as connection:
            context = MigrationContext.configure(connection)
            with context.begin_transaction():
                taskmq.alembic.upgrade(Operations(context))

    run_revision()
    assert migrations.status(database.url).pending == 0
    database.run_script("DROP INDEX ix_taskmq_history_died;")
    with pytest.raises(ConfigError, match="run taskmq migrate up and then Alembic again"):
        run_revision()
    migrations.up(database.url)
    run_revision()
