"""Provide empty stores, on servers that this process starts and stops.

Database servers keep their durable settings, with their data in a memory file system if the machine has one. Redis has
no persistence. SQLite's files are created in TASKMQ_BENCH_DIR, or else in the temporary directory.
``make_durable`` gives the servers a real disk instead.
"""

import itertools
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from functools import cache

import pika

from taskmq._stores.redis.client.connection import Server as Connection
from taskmq._stores.redis.client.settings import Settings
from taskmq._stores.registry import open_schema, open_store
from tests.support.mariadb_server import mariadb_server
from tests.support.rabbitmq_server import rabbitmq_server
from tests.support.servers import RedisServer, free_port
from tests.support.sql_fill import Server
from tests.support.sql_servers import SqlServer, postgres_server

STORES = {"sqlite": "SQLite", "redis": "Redis", "postgresql": "PostgreSQL", "mariadb": "MariaDB"}
"""The stores that are measured by default, with their display names."""
VARIANTS = {
    "memory": "memory",
    "redis-nolua": "Redis, lua=off",
    "rabbitmq": "RabbitMQ",
}
NAMES = STORES | VARIANTS
SQL = ("postgresql", "mariadb")

_numbers = itertools.count(1)


class Redis:
    """A Redis or Valkey server. ``tcp`` is its URL on 127.0.0.1, for libraries that do not support Unix sockets."""

    def __init__(self) -> None:
        port = free_port()
        self.server = RedisServer("--bind", "127.0.0.1", "--port", str(port))
        self.tcp = f"redis://127.0.0.1:{port}/0"
        self.raw = Connection(Settings(self.server.url()))

    def empty(self) -> None:
        """Delete everything except the scripts."""
        self.raw.command("FLUSHALL")


@cache
def redis_of() -> Redis:
    """Return this process's Redis server."""
    return Redis()


def server_of(store: str) -> Server:
    """Return the database server of this store."""
    return mariadb_server() if store == "mariadb" else postgres_server()


def server_pid(store: str) -> int | None:
    """Return the process id of a store's server, or None for SQLite."""
    if store == "sqlite":
        return None
    return redis_of().server.pid if store == "redis" else server_of(store).pid


def make_durable(stores: Collection[str]) -> None:
    """Keep the servers' data in the temporary directory, as durably as the manual recommends. Call this first."""
    folder = tempfile.gettempdir()
    if subprocess.check_output(["stat", "-f", "-c", "%T", folder], text=True).strip() in ("tmpfs", "ramfs"):
        sys.exit(f"{folder} is in memory; set TMPDIR to a folder on a disk")
    SqlServer.parent_folder = folder
    if "redis" in stores:
        redis_of().raw.command("CONFIG", "SET", "appendonly", "yes")  # with the default, appendfsync everysec


@cache
def _folder() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="taskmq-bench-", dir=os.environ.get("TASKMQ_BENCH_DIR"))


def new_url(store: str) -> str:
    """Return the URL of an empty store."""
    if store == "memory":
        return "memory://"
    name = f"bench{next(_numbers)}"
    if store == "sqlite":
        return f"sqlite:///{_folder().name}/{name}.db"
    if store in ("redis", "redis-nolua"):
        return redis_of().server.url(f"{name}:", lua="off" if store == "redis-nolua" else "on")
    if store == "rabbitmq":
        return empty_rabbitmq()
    server = server_of(store)
    server.execute(f"CREATE {'DATABASE' if store == 'mariadb' else 'SCHEMA'} {name}")
    url = server.url(name)
    open_schema(url).up()
    return url


def empty_rabbitmq() -> str:
    """Return the broker's URL, after deleting taskmq's and Celery's queues."""
    url = rabbitmq_server().url("guest")
    with closing(open_store(url)) as store:
        store.flush()
    with closing(pika.Connection(pika.URLParameters(url))) as connection:
        connection.channel().queue_delete("celery")
    return url


def settle_down(store: str) -> None:
    """Update a database server's statistics and clean up its tables, as it would some time after many changes."""
    if store == "mariadb":
        databases = server_of(store).execute("SHOW DATABASES LIKE 'bench%'")
        for (database_name,) in databases:
            server_of(store).execute("ANALYZE TABLE taskmq_tasks, taskmq_flows", database_name)
    elif store in SQL:
        server_of(store).execute("VACUUM ANALYZE")


def read_words(arguments: Sequence[str], size: int, store_names: Collection[str] = NAMES) -> tuple[list[str], int]:
    """Return the stores and the size that a command line names: ``[STORE…] [SIZE]``."""
    sizes = [int(word) for word in arguments if word[0].isdigit()]
    stores = [word for word in arguments if not word[0].isdigit()]
    if unknown := [store for store in stores if store not in store_names]:
        sys.exit(f"there is no store {', '.join(unknown)}; there are {', '.join(store_names)}")
    return stores or [store for store in STORES if store in store_names], sizes[0] if sizes else size


def each_store(measure: Callable[[str, int], None], size: int) -> None:
    """Measure the stores that the command line names, or all, with the given or the default size."""
    stores, size = read_words(sys.argv[1:], size)
    for store in stores:
        measure(store, size)
