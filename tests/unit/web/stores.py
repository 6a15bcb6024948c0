"""Empty stores for the dashboard's tests."""

import uuid
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.stores.factories import IMPLEMENTATIONS
from tests.support.mariadb_server import mariadb_server
from tests.support.redis_cluster import redis_cluster
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server

URLS: dict[str, Callable[[Path], str]] = {
    "memory": lambda folder: "memory://",
    "sqlite": lambda folder: f"sqlite:///{folder}/tasks.db",
    "redis": lambda folder: redis_server().url(f"{uuid.uuid4().hex}:"),
    "redis-cluster": lambda folder: redis_cluster().url(f"{uuid.uuid4().hex}:"),
    "postgresql": lambda folder: postgres_server().url(postgres_server().place(str(folder))),
    "mariadb": lambda folder: mariadb_server().url(mariadb_server().place(str(folder))),
}
on_each_store = pytest.mark.parametrize("app", IMPLEMENTATIONS, indirect=True)
