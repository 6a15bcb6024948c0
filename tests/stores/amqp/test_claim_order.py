"""Ordered partitions and tasks without a partition compete by priority, and take turns at equal priority."""

from collections import Counter
from random import Random

import pytest

from taskmq._stores.amqp import claims, shards
from taskmq._stores.base import WorkerInfo
from taskmq.errors import OutcomeUnknown
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP

HEARTBEAT_TTL = 600_000_000


@pytest.fixture(autouse=True, params=[-1, 10**6], ids=["prefetching", "polling"])
def _claim_mode(request, monkeypatch):
    """Fix the way in which claims read ready lists, however fast the machine is."""
    monkeypatch.setattr(claims, "FAST_CLAIMS", request.param)
    monkeypatch.setattr(claims, "BUFFER_TIMEOUT", 600)
    monkeypatch.setattr(claims, "TURN_TIMEOUT", 600)
    monkeypatch.setattr(claims, "PROBE_TIMEOUT", 60)
    monkeypatch.setattr(claims, "MAX_PREFETCH", 3)  # a larger claim must not replace a consumer and return its tasks


def enqueue_ordered(kit, priorities, queue="q"):
    """Enqueue each task in a separate ordered partition, and wait until the worker has received all of them."""
    for name, priority in priorities.items():
        kit.enqueue(name, partition=f"!{name}", priority=priority, queue=queue)
    kit.store._claims.subscribe([queue])
    until(lambda: sum(len(shard.buffers) for shard in kit.store._shards._all_shards()) == len(priorities))


@pytest.mark.parametrize("seed", range(2))
def test_tasks_start_in_priority_order_and_both_kinds_take_turns(kit, seed):
    random = Random(seed)
    ordered = {f"O{number}": random.randint(0, 3) for number in range(30)}
    unpartitioned = {f"U{number}": random.randint(0, 3) for number in range(60)}
    for name, priority in unpartitioned.items():
        kit.enqueue(name, priority=priority)
    enqueue_ordered(kit, ordered)
    waiting = ordered | unpartitioned
    start_counts = Counter()
    while waiting:
        limit = random.choice([1, 1, 2, 3, 8])
        names = kit.claim(limit)
        assert 1 <= len(names) <= limit
        assert [waiting[name] for name in names] == sorted(waiting.values(), reverse=True)[: len(names)]
        for name in names:
            priority = waiting.pop(name)
            start_counts[name[0], priority] += 1
        if {name[0] for name in waiting if waiting[name] == priority} == {"O", "U"}:
            lead = start_counts["O", priority] - start_counts["U", priority]
            assert lead >= 0
            if claims.FAST_CLAIMS > 0:  # a prefetching claim does not wait for a task of equal priority in transit
                assert lead <= 1
        kit.ack(*names)


@pytest.mark.parametrize("limit", [1, 2])
def test_regular_urgent_tasks_do_not_use_up_the_turns_of_one_kind(kit, limit):
    kit.enqueue(*(f"U{number}" for number in range(6)))
    kit.enqueue("urgent", priority=5)
    enqueue_ordered(kit, {f"O{number}": 0 for number in range(6)})
    kinds = ""
    for _ in range(6):
        names = kit.claim(limit)
        if len(names) == 1:
            names += kit.claim()
        assert names[0] == "urgent"
        kinds += names[1][0]
        kit.ack(*names)
        kit.enqueue("urgent", priority=5)
        urgent_buffer = kit.store._claims._buffers[0]
        until(lambda buffer=urgent_buffer: buffer.ready or not buffer.consumers)
    assert kinds == "OUOUOU"


def send_heartbeat(store, worker_id, queues, handlers=()):
    worker = WorkerInfo(
        id=worker_id,
        host="host",
        pid=1,
        queues=queues,
        pool="thread",
        concurrency=1,
        version="",
        started_at=0,
        handlers=handlers,
    )
    store.heartbeat(worker, HEARTBEAT_TTL)
    store.workers()  # waits until the broker has confirmed the heartbeat


def test_busy_workers_release_a_starved_shard_only_for_a_worker_with_a_free_slot(kit, monkeypatch):
    monkeypatch.setattr(shards, "MAX_BALANCING_RETURNS", 0)  # no other rule may move the shard
    monkeypatch.setattr(shards, "SATURATION_TIMEOUT", 0)
    kit.enqueue(*(f"U{number}" for number in range(20)), priority=5)
    enqueue_ordered(kit, {"O": 0}, queue="other")
    busy_stores = {"first": kit.store, "second": kit.open()}
    for store in busy_stores.values():
        assert kit.claim(1, "q", "other", store=store)[0].startswith("U")
    send_heartbeat(kit.open(), "unrelated", ["unrelated"])
    send_heartbeat(kit.open(), "outdated", ["other"], handlers=["another handler"])

    def send_busy_heartbeats():
        for worker_id, store in busy_stores.items():
            send_heartbeat(store, worker_id, ["q", "other"])

    send_busy_heartbeats()
    send_busy_heartbeats()
    (shard,) = kit.store._shards.starved_shards()
    assert shard.max_delivery_count() == 0

    idle_store = kit.open()
    assert kit.claim(1, "other", store=idle_store) == []
    send_heartbeat(idle_store, "idle", ["other"])
    until(lambda: send_busy_heartbeats() or kit.claim(1, "other", store=idle_store) == ["O"])


@pytest.mark.parametrize("_claim_mode", [-1], indirect=True)
def test_alarm_neither_blocks_heartbeats_nor_leaves_the_worker_registry_locked(kit, monkeypatch):
    monkeypatch.setattr(shards, "SATURATION_TIMEOUT", 0)
    server, store = rabbitmq_server(), kit.store
    send_heartbeat(store, "busy", ["q"])
    (worker,) = store.workers()
    kit.enqueue("U", priority=5)
    enqueue_ordered(kit, {"O": 0})
    server.alarm("memory", True)
    try:
        until(lambda: store.heartbeat(worker, HEARTBEAT_TTL) or store._publish_link.is_blocked)
        assert kit.claim() == ["U"]
        with monkeypatch.context() as patch:
            patch.setattr(store._publish_link, "timeout", 0.3)
            with pytest.raises(OutcomeUnknown):
                store._worker_registry.read()
            patch.setattr(store._worker_registry, "read", lambda: pytest.fail("the heartbeat waits for the broker"))
            store.heartbeat(worker, HEARTBEAT_TTL)
    finally:
        server.alarm("memory", False)
    until(lambda: all(call.done.is_set() for call in store._publish_link._calls))  # the broker grants the lock
    assert [worker.id for worker in kit.open().workers()] == ["busy"]
