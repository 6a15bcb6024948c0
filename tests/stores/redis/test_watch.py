"""A watcher on Redis is notified when its task finishes, and falls back to polling on failure."""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._stores.redis import watch
from taskmq._stores.registry import open_store
from taskmq.outcome import Ack
from tests.stores.redis.helpers import admin, enqueue, own_server
from tests.support.servers import RedisServer
from tests.support.signals import TIMEOUT
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server() -> Iterator[RedisServer]:
    """A server whose clients are all of this module."""
    with own_server() as server:
        yield server


@pytest.fixture
def store(server: RedisServer) -> Iterator[Store]:
    admin(server, "FLUSHALL")
    admin(server, "ACL", "SETUSER", "default", "on", "nopass", "+@all")
    store = open_store(server.url())
    yield store
    store.close()


def listeners(server: RedisServer) -> int:
    """How many connections wait to be told."""
    clients = admin(server, "CLIENT", "LIST").decode().splitlines()
    return sum("t" in dict(word.split("=", 1) for word in line.split())["flags"] for line in clients)


def end(store: Store, count: int) -> None:
    """Claim tasks and acknowledge them."""
    deliveries = store.claim(Claim(queues=["q"], limit=count, worker="w")).deliveries
    assert all(store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])))


def watched(pool: ThreadPoolExecutor, store: Store, task_id: str) -> Future[bool]:
    return pool.submit(store.watch, task_id, TIMEOUT)


def test_watcher_uses_notifications_instead_of_polling(server: RedisServer, store: Store) -> None:
    (task,) = enqueue(store)
    admin(server, "CONFIG", "RESETSTAT")
    assert not store.watch(task.id, 0.5)
    stats = next(line for line in _info(server).splitlines() if line.startswith("cmdstat_getrange:"))
    assert int(stats.partition("calls=")[2].partition(",")[0]) <= 3  # at its beginning, as a listener, at its end
    until(lambda: listeners(server) == 0)


def _info(server: RedisServer) -> str:
    text: bytes = admin(server, "INFO", "commandstats")
    return text.decode()


def test_watcher_is_notified_when_task_finishes(server: RedisServer, store: Store) -> None:
    (task,) = enqueue(store)
    with ThreadPoolExecutor() as pool:
        future = watched(pool, store, task.id)
        until(lambda: listeners(server) == 1)
        end(store, 1)
        assert future.result(TIMEOUT)
    until(lambda: listeners(server) == 0)


def test_watchers_beyond_listener_limit_poll(
    server: RedisServer, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "CONNECTIONS", 2)
    other = open_store(server.url())
    tasks = enqueue(store, 5)
    with ThreadPoolExecutor(5) as pool:
        answers = [watched(pool, other, task.id) for task in tasks]
        until(lambda: listeners(server) == 2)
        end(store, 5)
        assert [future.result(TIMEOUT) for future in answers] == [True] * 5
    other.close()


@pytest.mark.parametrize("rules", ["-client", "-client|tracking", "-hello"])
def test_watcher_polls_when_tracking_is_denied(server: RedisServer, store: Store, rules: str) -> None:
    """An ACL without CLIENT TRACKING, or a proxy that knows no RESP3, makes a watch slower, not wrong."""
    (task,) = enqueue(store)
    admin(server, "ACL", "SETUSER", "looker", "reset", "on", ">p", "~*", "&*", "+@all", rules)
    looker = open_store(f"unix://looker:p@{server.socket}")
    with ThreadPoolExecutor() as pool:
        future = watched(pool, looker, task.id)
        end(store, 1)
        assert future.result(TIMEOUT)
    looker.close()


def test_disconnected_listener_falls_back_to_polling(server: RedisServer, store: Store) -> None:
    (task,) = enqueue(store)
    with ThreadPoolExecutor() as pool:
        future = watched(pool, store, task.id)
        until(lambda: listeners(server) == 1)
        admin(server, "CLIENT", "KILL", "TYPE", "normal")
        until(lambda: listeners(server) == 0)
        other = open_store(server.url())
        end(other, 1)
        other.close()
        assert future.result(TIMEOUT)
