"""A worker that prefetches a backlog still claims all other tasks in their turn."""

import time
from collections import Counter
from random import Random
from threading import Event

import pytest

from taskmq._stores.amqp import claims
from taskmq._stores.amqp.connection import RESERVED_CHANNELS
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP

STEPS = 60
FIXED_CHANNELS = RESERVED_CHANNELS + 2
"""The channels that no consumer gets: the reserved ones, the main one and the one for polling."""


@pytest.fixture(autouse=True)
def _always_prefetch(monkeypatch):
    """Make every claim a prefetching one, however slow the machine is."""
    monkeypatch.setattr(claims, "FAST_CLAIMS", -1)
    monkeypatch.setattr(claims, "BUFFER_TIMEOUT", 600)
    monkeypatch.setattr(claims, "PROBE_TIMEOUT", 60)


def wait_for_deliveries(kit, waiting_counts):
    """Wait until the worker knows each (queue, priority), and no task is in transit to one of its consumers."""

    def has_nothing_in_transit(queue, priority):
        return any(
            len(buffer.ready) == waiting_counts[queue, priority] or not buffer.can_receive
            for buffer in kit.store._claims._buffers
            if (buffer.ready_list.queue, buffer.ready_list.priority) == (queue, priority)
        )

    acknowledgements_sent = Event()
    kit.store._work_link.do(acknowledgements_sent.set)
    until(acknowledgements_sent.is_set)
    until(lambda: all(has_nothing_in_transit(*key) for key in waiting_counts))


@pytest.mark.parametrize("consumer_channels", [2, 100])
@pytest.mark.parametrize("seed", range(3))
def test_each_claim_takes_the_highest_waiting_priority(kit, seed, consumer_channels):
    """New priorities appear during a backlog, and running tasks fill the consumers of the others."""
    for node in kit.store._settings.nodes:
        node.channel_max = FIXED_CHANNELS + consumer_channels
    random, producer = Random(seed), kit.open()
    kit.enqueue(*(f"0 {number}" for number in range(2 * STEPS)), store=producer)
    waiting_counts = Counter({("q", 0): 2 * STEPS})
    running_names = []
    for step in range(STEPS):
        (name,) = kit.claim()
        highest_priority = max(priority for (_, priority), count in waiting_counts.items() if count)
        assert int(name.split()[0]) == highest_priority, f"step {step}"
        waiting_counts["q", highest_priority] -= 1
        if highest_priority:
            running_names.append(name)
        else:
            kit.ack(name)
        if running_names and random.random() < 0.3:
            kit.ack(running_names.pop(0))
        if random.random() < 0.2:
            priority, count = random.randint(1, 4), random.randint(1, 5)
            names = [f"{priority} {step}.{number}" for number in range(count)]
            kit.enqueue(*names, priority=priority, store=producer)
            waiting_counts["q", priority] += count
        wait_for_deliveries(kit, waiting_counts)


def test_urgent_task_is_claimed_while_running_tasks_fill_its_consumer(kit):
    urgent_names = [f"U{number}" for number in range(6)]
    kit.enqueue("A0", "A1")
    assert kit.claim() == ["A0"]
    kit.enqueue(*urgent_names, priority=5)
    wait_for_deliveries(kit, {("q", 0): 1, ("q", 5): len(urgent_names)})
    for count, name in enumerate(urgent_names, 1):
        assert kit.claim() == [name]
        wait_for_deliveries(kit, {("q", 0): 1, ("q", 5): len(urgent_names) - count})


def test_resumed_queue_gets_its_turn_during_a_backlog(kit):
    kit.enqueue(*(f"A{number}" for number in range(10)))
    kit.enqueue("B", queue="other")
    kit.configure("other", paused=True)
    assert kit.claim(1, "q", "other") == ["A0"]
    kit.configure("other", paused=False)
    wait_for_deliveries(kit, {("q", 0): 9, ("other", 0): 1})
    assert sorted(kit.claim_one_by_one(2, "q", "other")) == ["A1", "B"]


def test_larger_claim_for_a_new_priority_keeps_the_order_of_the_backlog(kit):
    kit.enqueue(*(f"A{number}" for number in range(10)))
    assert kit.claim() == ["A0"]
    kit.enqueue("U", priority=5)
    wait_for_deliveries(kit, {("q", 0): 9, ("q", 5): 1})
    assert kit.claim(3) == ["U", "A1", "A2"]


@pytest.mark.parametrize("fast_claims", [-1, 1000], ids=["prefetching", "polling"])
def test_tasks_that_another_worker_could_not_run_get_their_turns_during_a_backlog(kit, monkeypatch, fast_claims):
    monkeypatch.setattr(claims, "FAST_CLAIMS", fast_claims)
    kit.enqueue("B0", "B1", handler="b")
    kit.enqueue("C0", "C1", handler="c")
    old_worker = kit.open()
    assert kit.claim(4, store=old_worker, handlers=[("a", "")]) == []
    old_worker.close()
    kit.enqueue(*(f"A{number}" for number in range(10)), handler="a")
    assert sorted(kit.claim(3)) == ["A0", "B0", "C0"]


@pytest.mark.parametrize("claim_size", [1, 8])
def test_buffered_tasks_wait_for_urgent_tasks_that_are_in_transit(kit, claim_size):
    kit.enqueue(*(f"A{number}" for number in range(50)))
    kit.ack(*kit.claim(claim_size))
    urgent_names = [f"U{number}" for number in range(400)]
    kit.enqueue(*urgent_names, priority=5)
    wait_for_deliveries(kit, {("q", 5): len(urgent_names)})
    claimed_names = []
    while len(claimed_names) < len(urgent_names):
        names = kit.claim(claim_size)
        assert names
        kit.ack(*names)
        claimed_names += names
        time.sleep(0)  # let the I/O thread send the acknowledgements
    assert set(claimed_names[: len(urgent_names)]) == set(urgent_names)


def test_urgent_backlog_does_not_withhold_buffered_tasks_from_other_workers(kit, monkeypatch):
    kit.enqueue("A0", "A1", queue="other")
    assert kit.claim(1, "q", "other") == ["A0"]
    kit.ack("A0")
    kit.enqueue(*(f"U{number}" for number in range(10)), priority=5)
    wait_for_deliveries(kit, {("other", 0): 1, ("q", 5): 10})
    monkeypatch.setattr(claims, "TURN_TIMEOUT", 0)
    kit.store._work_link.do(kit.store._claims._requeue_if_unused)
    until(lambda: not kit.store._claims.has_buffered(["other"]))
    assert kit.claim(1, "q", "other") == ["U0"]
    assert kit.soon(1, "other", store=kit.open()) == ["A1"]


def test_queue_that_is_dropped_during_a_claim_gets_no_consumer(kit, monkeypatch):
    kit.enqueue("A", "B", "C")
    process_claims, flush_steps = kit.store._claims, claims.flush_steps

    def unsubscribe_and_flush(consumers):
        process_claims._queues = frozenset()
        process_claims.arrange()
        return flush_steps(consumers)

    with monkeypatch.context() as patch:
        patch.setattr(claims, "flush_steps", unsubscribe_and_flush)
        assert kit.claim() == ["A"]
    assert kit.claim(2, store=kit.open()) == ["B", "C"]
