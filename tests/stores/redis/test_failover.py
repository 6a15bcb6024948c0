"""Failovers behind a fixed address, and connections that stop responding."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App
from taskmq._stores.base import Claim, Settle, Settlement, Store, Wait
from taskmq._stores.redis.client.replicas import Replicas
from taskmq._stores.redis.client.settings import Settings
from taskmq._stores.registry import open_store
from taskmq.errors import OutcomeUnknown, TransportUnavailable
from taskmq.outcome import Ack
from tests.stores.redis.helpers import admin, enqueue, own_server, work_off
from tests.stores.redis.proxy import Front
from tests.support.redis_cluster import wait_until
from tests.support.servers import free_port, redis_server
from tests.support.signals import Gate

both_modes = pytest.mark.parametrize("lua", ["on", "off"])
CLAIM = Claim(queues=["q"], limit=1, worker="w")


class Pair:
    """A primary and its replica, behind an address that leads to whichever is the primary."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        ports = free_port(), free_port()
        options = ("--bind", "127.0.0.1", "--repl-diskless-sync-delay", "0")
        first, self._second_port = ports
        self.first = stack.enter_context(own_server("--port", str(first), *options))
        replica = ("--port", str(self._second_port), "--replicaof", f"127.0.0.1 {first}")
        self.second = stack.enter_context(own_server(*replica, *options))
        self.front = Front(self.first, folder)
        stack.callback(self.front.close)
        wait_until(lambda: b"state=online" in admin(self.first, "INFO", "replication"), "no replica follows")

    def fail_over(self) -> None:
        """Promote the replica. Existing connections stay with the old primary."""
        admin(self.first, "FAILOVER", "TO", "127.0.0.1", str(self._second_port))
        wait_until(lambda: b"role:slave" in admin(self.first, "INFO", "replication"), "no failover")
        self.front.lead_to(self.second)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with ExitStack() as stack:
        yield Pair(tmp_path, stack)


def _use_concurrently(store: Any, count: int = 4) -> None:
    """Leave ``count`` idle connections in the store's pool."""
    server = store._runner.server
    connections = [server.take() for _ in range(count)]
    for connection in connections:
        server.put(connection)


@both_modes
def test_every_operation_finds_new_primary(pair: Pair, lua: str) -> None:
    """The first call of each operation after a failover succeeds, however many connections go to the old primary."""
    store = open_store(f"unix://{pair.front.path}?lua={lua}")
    (first, second) = enqueue(store, 2)
    (delivery,) = store.claim(CLAIM).deliveries
    _use_concurrently(store)
    pair.fail_over()
    assert [delivery.id for delivery in store.claim(CLAIM).deliveries] == [second.id]
    assert store.settle(Settle(items=[Settlement(delivery, Ack())])) == [True]
    assert store.watch(first.id, 1)
    enqueue(store)
    assert store.wait(Wait(queues=("q",), timeout=5))
    store.close()


@both_modes
def test_workers_publishers_and_results_survive_a_failover(pair: Pair, lua: str) -> None:
    """What runs during it is settled, who waits for a result gets it, and an idle worker hears of new tasks."""
    gate = Gate()
    with App(f"unix://{pair.front.path}?lua={lua}") as app, ThreadPoolExecutor(1) as pool:

        @app.task
        def work(number: int) -> int:
            if number == 1:
                gate.pass_through()
            return number

        with app.worker(concurrency=2, pool="threads"):
            running = work.enqueue(1)
            gate.arrivals.wait()
            waiting = pool.submit(running.result, 20)
            pair.fail_over()
            assert work.enqueue(2).result(timeout=20) == 2
            gate.open()
            assert waiting.result(20) == 1


@both_modes
def test_replicated_writes_survive_primary_failure(pair: Pair, lua: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq._stores.redis.store.RESTART_TIMEOUT", 0.3)
    store = open_store(f"unix://{pair.front.path}?lua={lua}&min_replicas=1")
    sent = enqueue(store, 3)
    (delivery,) = store.claim(CLAIM).deliveries
    pair.second.freeze()
    with pytest.raises(OutcomeUnknown, match="only 0 confirmed"):
        enqueue(store)
    with pytest.raises(OutcomeUnknown, match="only 0 confirmed"):
        store.settle(Settle(items=[Settlement(delivery, Ack())]))
    pair.second.thaw()
    pair.first.kill()
    admin(pair.second, "REPLICAOF", "NO", "ONE")
    pair.front.lead_to(pair.second)
    with closing(open_store(pair.second.url(lua=lua))) as promoted:
        assert {message.id for message in sent[1:]} <= set(work_off(promoted))
    store.close()


@both_modes
@pytest.mark.parametrize("fault", ["too few replicas", "read-only replica"])
def test_an_enqueue_waits_for_a_server_that_takes_no_writes(
    lua: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The enqueue fails with the reason on timeout, and is stored once if the server recovers earlier."""

    def repair(_: object) -> bool:
        admin(server, "CONFIG", "SET", "min-replicas-to-write", "0")
        admin(server, "REPLICAOF", "NO", "ONE")
        return True

    with own_server() as server:
        store = open_store(server.url(lua=lua))
        if fault == "too few replicas":
            admin(server, "CONFIG", "SET", "min-replicas-to-write", "1")
        else:
            admin(server, "REPLICAOF", "127.0.0.1", str(free_port()))
        monkeypatch.setattr("taskmq._stores.connections.reconnect._Backoff.take", lambda _: False)
        with pytest.raises(TransportUnavailable, match=fault):
            enqueue(store)
        monkeypatch.setattr("taskmq._stores.connections.reconnect._Backoff.take", repair)
        enqueue(store)
        assert [queue.ready for queue in store.stats()] == [1]
        store.close()


# ── no response ──


@pytest.fixture
def front(tmp_path: Path) -> Iterator[Front]:
    front = Front(redis_server(), tmp_path)
    yield front
    front.close()


@pytest.fixture
def silenced(front: Front, tmp_path: Path, lua: str) -> Iterator[Store]:
    """A store with idle connections that a firewall has forgotten."""
    store = open_store(f"unix://{front.path}?prefix={tmp_path.name}:&lua={lua}&socket_timeout=0.3")
    enqueue(store)
    _use_concurrently(store)
    front.forget()
    yield store
    store.flush()
    store.close()


@both_modes
def test_lost_response_is_retried_on_new_connection(silenced: Store) -> None:
    """Of several silently dead connections, one enqueue hits one, and later enqueues hit none."""
    enqueue(silenced)
    for _ in range(4):
        assert len(silenced.claim(CLAIM).deliveries) <= 1
    assert silenced.stats(["q"])[0].running == 2


@both_modes
def test_short_socket_timeout_does_not_break_waiting(lua: str, tmp_path: Path) -> None:
    store = open_store(redis_server().url(f"{tmp_path.name}:", lua=lua, socket_timeout="0.2"))
    assert store.wait(Wait(queues=("q",), timeout=0.5)) is False
    store.close()


def test_lagging_replica_is_waited_for_again_after_the_primary_has_restarted() -> None:
    replicas = Replicas(Settings("redis://primary?min_replicas=0"), lambda connection, count: False)

    def count_awaited_replicas(primary_offset: int, replica_offset: int, confirmed_count: int | None = None) -> int:
        replica = f"ip=replica,port=1,state=online,offset={replica_offset},lag=0"
        info = {"master_repl_offset": str(primary_offset), "slave0": replica}
        return replicas._state_from(info, confirmed_count).current_count

    assert count_awaited_replicas(5000, 4000, confirmed_count=0) == 0
    assert count_awaited_replicas(6000, 4500) == 0
    assert count_awaited_replicas(100, 100) == 1
