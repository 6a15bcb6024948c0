"""Ordered partitions and tasks without a partition compete by priority, and take turns at equal priority."""

from __future__ import annotations

from collections import Counter
from itertools import count
from random import Random

import pytest

from taskmq.transport.amqp import claims
from tests.sizes import size
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP


@pytest.fixture(autouse=True, params=[-1, 10**6], ids=["prefetching", "polling"])
def _claim_mode(request, monkeypatch):
    """Fix the way in which claims read ready lists, however fast the machine is."""
    monkeypatch.setattr(claims, "FAST_CLAIMS", request.param)
    monkeypatch.setattr(claims, "BUFFER_TIMEOUT", 600)
    monkeypatch.setattr(claims, "TURN_TIMEOUT", 600)
    monkeypatch.setattr(claims, "PROBE_TIMEOUT", 60)


def publish_ordered(kit, priorities, queue="q"):
    """Publish each task in an ordered partition of its own, and wait until the worker has received all of them."""
    for name, priority in priorities.items():
        kit.publish(name, partition=f"!{name}", priority=priority, queue=queue)
    kit.store._claims.subscribe([queue])
    until(lambda: sum(len(shard.buffers) for shard in kit.store._shards._all_shards()) == len(priorities))


@pytest.mark.parametrize("seed", range(size(2, 20)))
def test_tasks_start_in_priority_order_and_both_kinds_take_turns(kit, seed):
    random = Random(seed)
    ordered = {f"O{number}": random.randint(0, 3) for number in range(30)}
    unpartitioned = {f"U{number}": random.randint(0, 3) for number in range(60)}
    for name, priority in unpartitioned.items():
        kit.publish(name, priority=priority)
    publish_ordered(kit, ordered)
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
    kit.publish(*(f"U{number}" for number in range(6)))
    kit.publish("urgent", priority=5)
    publish_ordered(kit, {f"O{number}": 0 for number in range(6)})
    kinds = ""
    for _ in range(6):
        names = kit.claim(limit)
        if len(names) == 1:
            names += kit.claim()
        assert names[0] == "urgent"
        kinds += names[1][0]
        kit.ack(*names)
        kit.publish("urgent", priority=5)
        urgent_buffer = kit.store._claims._buffers[0]
        until(lambda buffer=urgent_buffer: buffer.ready or not buffer.consumers)
    assert kinds == "OUOUOU"


def test_worker_with_an_urgent_backlog_releases_its_ordered_partitions(kit):
    numbers, other_worker = count(), kit.open()
    kit.publish(*(f"U{next(numbers)}" for _ in range(20)), priority=5)
    publish_ordered(kit, {"O": 0}, queue="other")

    def other_worker_claims_ordered_task():
        kit.publish(f"U{next(numbers)}", priority=5)
        (name,) = kit.claim(1, "q", "other")
        assert name != "O"
        kit.ack(name)
        return kit.claim(1, "other", store=other_worker) == ["O"]

    until(other_worker_claims_ordered_task)
