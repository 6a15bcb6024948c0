"""The databases of a Django project."""

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.mariadb_server import mariadb_server
from tests.support.mysqldb import need_mysqldb
from tests.support.sql_servers import postgres_server

DJANGO = "examples.with_django"


@contextmanager
def django_test_run() -> Iterator[None]:
    """Set up the process as Django's test runner and pytest-django do."""
    from django.test.utils import setup_test_environment, teardown_test_environment

    setup_test_environment()
    try:
        yield
    finally:
        teardown_test_environment()


def sqlite(folder: Path) -> dict[str, Any]:
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": folder / "t.db"}


def postgresql(_: Path) -> dict[str, Any]:
    server, name = postgres_server(), f"django{uuid.uuid4().hex}"
    server.execute(f"CREATE SCHEMA {name}")
    options = {"options": f"-csearch_path={name}"}
    connection_settings = {"HOST": server.folder, "USER": "postgres", "NAME": "postgres", "OPTIONS": options}
    return {"ENGINE": "django.db.backends.postgresql", **connection_settings}


def mariadb(_: Path) -> dict[str, Any]:
    need_mysqldb()
    server, name = mariadb_server(), f"django{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {name}")
    connection_settings = {"HOST": server.socket, "USER": "root", "NAME": name}
    return {"ENGINE": "django.db.backends.mysql", **connection_settings}


def add_database(alias: str, database: dict[str, Any]) -> Any:
    """Make it one of Django's DATABASES; its connection."""
    from django.db import connections

    connections.settings[alias] = connections.configure_settings({"default": {}, alias: database})[alias]
    return connections[alias]
