"""A watcher on Redis is notified when its task finishes, and falls back to polling on failure."""

import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._stores.redis import watch
from taskmq._stores.redis.client import connection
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


def listener_ids(server: RedisServer) -> set[str]:
    """Return the ids of the connections with tracking."""
    lines = admin(server, "CLIENT", "LIST").decode().splitlines()
    clients = [dict(word.split("=", 1) for word in line.split()) for line in lines]
    return {client["id"] for client in clients if "t" in client["flags"]}


def listeners(server: RedisServer) -> int:
    return len(listener_ids(server))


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
    assert int(stats.partition("calls=")[2].partition(",")[0]) <= 2  # at its beginning and at its end


def test_watches_reuse_one_connection_until_the_store_is_closed(server: RedisServer, store: Store) -> None:
    (task,) = enqueue(store)
    assert not store.watch(task.id, 0.02)
    until(lambda: len(listener_ids(server)) == 1)
    first_ids = listener_ids(server)
    assert not store.watch(task.id, 0.02)
    assert listener_ids(server) == first_ids
    store.close()
    until(lambda: listeners(server) == 0)


@pytest.mark.parametrize("cause", ["killed", "unread message", "failover", "age"])
def test_kept_connection_is_replaced(server: RedisServer, store, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    """The watch is still notified, because a stale connection is no reason to fall back to polling."""
    earlier_task, task = enqueue(store, 2)
    assert not store.watch(earlier_task.id, 0.02)
    until(lambda: listeners(server) == 1)
    (old_id,) = listener_ids(server)
    if cause == "killed":
        admin(server, "CLIENT", "KILL", "ID", old_id)
    elif cause == "unread message":
        end(store, 1)
    elif cause == "failover":
        store._runner.server_of(b"")._discard_connections()
    else:
        monkeypatch.setattr(connection, "MAX_CONNECTION_AGE", 0.0)
    admin(server, "PING")  # the server has now sent everything
    with ThreadPoolExecutor() as pool:
        future = watched(pool, store, task.id)
        until(lambda: listeners(server) == 1 and listener_ids(server) != {old_id})
        end(store, 2)
        assert future.result(TIMEOUT)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_leaves_the_kept_connection_to_its_parent(server: RedisServer, store: Store) -> None:
    (task,) = enqueue(store)
    assert not store.watch(task.id, 0.02)
    until(lambda: listeners(server) == 1)
    parent_ids = listener_ids(server)
    if (pid := os.fork()) == 0:
        try:
            has_own_connection = not store.watch(task.id, 0.02) and listener_ids(server) > parent_ids
            store.close()
            os._exit(0 if has_own_connection else 1)
        finally:
            os._exit(2)
    assert os.waitpid(pid, 0)[1] == 0
    assert not store.watch(task.id, 0.02)
    until(lambda: listener_ids(server) == parent_ids)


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
