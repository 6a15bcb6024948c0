"""The table of stores that tests run on, by name."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from taskmq.testing.clock import FakeClock
from taskmq.testing.mariadb_server import mariadb_server
from taskmq.testing.rabbitmq_server import rabbitmq_server
from taskmq.testing.redis_cluster import redis_cluster
from taskmq.testing.servers import redis_server
from taskmq.testing.sql_servers import postgres_server
from taskmq.transport.base import Store
from taskmq.transport.redis.client.connection import Server
from taskmq.transport.redis.client.settings import Settings
from taskmq.transport.registry import open_store

Factory = Callable[[FakeClock, Path], Store]


def _redis(clock: FakeClock, place: Path, **options: Any) -> Store:
    return open_store(redis_server().url(f"{place.name}:", **options), clock=clock)


def _postgresql(clock: FakeClock, place: Path, **options: str) -> Store:
    server = postgres_server()
    return open_store(server.url(server.place(str(place)), **options), clock=clock)


def _redis_cluster(clock: FakeClock, place: Path, **options: Any) -> Store:
    return open_store(redis_cluster().url(f"{place.name}:", **options), clock=clock)


def rabbitmq(clock: FakeClock, place: Path, **options: str) -> Store:
    """Not one of ``STORES``: it cannot run their common programs."""
    return open_store(rabbitmq_server().url(**options), namespace=place.name, clock=clock)


def remembering(clock: FakeClock, place: Path) -> Store:
    """RabbitMQ with a state database."""
    return rabbitmq(clock, place, state=f"sqlite:///{place}/state.db")


def _plain(clock: FakeClock, place: Path) -> Store:
    """As a user who may not use functions, so that every script is sent by EVALSHA."""
    server = redis_server()
    with closing(Server(Settings(server.url()))) as boss:
        boss.command("ACL", "SETUSER", "plain", "on", ">plain", "~*", "&*", "+@all", "-function", "-fcall")
    return open_store(server.url(f"{place.name}:").replace("unix://", "unix://plain:plain@"), clock=clock)


def _mariadb(clock: FakeClock, place: Path) -> Store:
    server = mariadb_server()
    return open_store(server.url(server.place(str(place))), clock=clock)


STORES: dict[str, Factory] = {
    "memory": lambda clock, place: open_store("memory://", clock=clock),
    "sqlite": lambda clock, place: open_store(f"sqlite:///{place}/q.db?synchronous=off", clock=clock),
    "postgresql": _postgresql,
    "mariadb": _mariadb,
    "redis": _redis,
    "redis-plain": _plain,
    "redis-nolua": partial(_redis, lua="off"),
    "redis-cluster": _redis_cluster,
    "redis-cluster-nolua": partial(_redis_cluster, lua="off"),
}
