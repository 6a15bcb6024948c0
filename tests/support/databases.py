"""An empty database, as Alembic, Django and a command-line client reach it."""

import asyncio
import subprocess
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import create_async_engine

from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server


class Database:
    """An empty database, with the URLs of taskmq and SQLAlchemy."""

    def __init__(self, driver: str, folder: Path) -> None:
        name = f"alembic_{uuid.uuid4().hex}"
        self.is_async = driver == "asyncpg"
        if driver == "sqlite":
            self.url = self.sqlalchemy_url = f"sqlite:///{folder}/shop.db"
        elif driver == "pymysql":
            mariadb = mariadb_server()
            mariadb.execute(f"CREATE DATABASE {name}")
            self.url = mariadb.url(name)
            self.sqlalchemy_url = f"mysql+pymysql://root@/{name}?unix_socket={mariadb.socket}"
            self._client = ["mariadb", "--no-defaults", "--user=root", f"--socket={mariadb.socket}", name]
            self.django_settings = {
                "ENGINE": "django.db.backends.mysql",
                "NAME": name,
                "USER": "root",
                "HOST": str(mariadb.socket),
            }
        else:
            server = postgres_server()
            server.execute(f"CREATE DATABASE {name}")
            self.url = f"postgresql://postgres@/{name}?host={server.folder}"
            self.sqlalchemy_url = self.url.replace("postgresql", f"postgresql+{driver}", 1)
            self._client = ["psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", self.url]
            self.django_settings = {
                "ENGINE": "django.db.backends.postgresql",
                "NAME": name,
                "USER": "postgres",
                "HOST": str(server.folder),
            }

    def migrate(self, revision: Callable[[Operations], Any], **options: Any) -> Any:
        """Call ``revision`` with Alembic's operations, as ``env.py`` would, and return its result."""

        def run(connection: sqlalchemy.Connection) -> Any:
            context = MigrationContext.configure(connection, opts=options)
            with context.begin_transaction():
                result = revision(Operations(context))
            connection.commit()
            return result

        async def run_async() -> Any:
            async with create_async_engine(self.sqlalchemy_url, poolclass=sqlalchemy.NullPool).connect() as connection:
                return await connection.run_sync(run)

        if self.is_async:
            return asyncio.run(run_async())
        with sqlalchemy.create_engine(self.sqlalchemy_url, poolclass=sqlalchemy.NullPool).connect() as connection:
            return run(connection)

    def run_script(self, script: str) -> None:
        """Run a script with the database's own client, which stops at the first error."""
        process = subprocess.run(self._client, input=script, capture_output=True, text=True, check=False)
        assert process.returncode == 0, process.stderr
