"""Alembic projects keep taskmq's tables, and can create them in a revision."""

import asyncio
import io
import uuid

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import create_async_engine

import taskmq.alembic
from taskmq import App, ConfigError
from taskmq.server.database import migrations
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server


class Database:
    """An empty database, with the URLs of taskmq and SQLAlchemy."""

    def __init__(self, driver, folder):
        name = f"alembic_{uuid.uuid4().hex}"
        self.is_async = driver == "asyncpg"
        if driver == "sqlite":
            self.url = self.sqlalchemy_url = f"sqlite:///{folder}/shop.db"
        elif driver == "pymysql":
            server = mariadb_server()
            server.execute(f"CREATE DATABASE {name}")
            self.url = server.url(name)
            self.sqlalchemy_url = f"mysql+pymysql://root@/{name}?unix_socket={server.socket}"
        else:
            server = postgres_server()
            server.execute(f"CREATE DATABASE {name}")
            self.url = f"postgresql://postgres@/{name}?host={server.folder}"
            self.sqlalchemy_url = self.url.replace("postgresql", f"postgresql+{driver}", 1)

    def migrate(self, revision, **options):
        """Call ``revision`` with Alembic's operations, as ``env.py`` would, and return its result."""

        def run(connection):
            context = MigrationContext.configure(connection, opts=options)
            with context.begin_transaction():
                result = revision(Operations(context))
            connection.commit()
            return result

        async def run_async():
            async with create_async_engine(self.sqlalchemy_url, poolclass=sqlalchemy.NullPool).connect() as connection:
                return await connection.run_sync(run)

        if self.is_async:
            return asyncio.run(run_async())
        with sqlalchemy.create_engine(self.sqlalchemy_url, poolclass=sqlalchemy.NullPool).connect() as connection:
            return run(connection)


def dropped_tables(op):
    changes = compare_metadata(op.get_context(), sqlalchemy.MetaData())
    return [change[1].name for change in changes if change[0] == "remove_table"]


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning", "ignore::UserWarning")
@pytest.mark.parametrize("driver", ["sqlite", "psycopg", "asyncpg", "pymysql"])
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
