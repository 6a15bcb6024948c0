"""A worker that prefetches a backlog keeps the priorities and weights of all other tasks."""

from __future__ import annotations

from collections import Counter
from random import Random
from threading import Event

import pytest

from taskmq.transport.amqp import claims
from taskmq.transport.amqp.connection import RESERVED_CHANNELS
from tests.sizes import size
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP

STEPS = 60


@pytest.fixture(autouse=True)
def _always_prefetch(monkeypatch):
    """Make every claim a prefetching one, however slow the machine is."""
    monkeypatch.setattr(claims, "FAST_CLAIMS", -1)
    monkeypatch.setattr(claims, "BUFFER_TIMEOUT", 600)


def wait_for_deliveries(kit, waiting_counts):
    """Wait until the worker knows each (queue, priority), and no task is in transit to one of its consumers."""

    def is_delivered(queue, priority):
        return any(
            len(buffer.ready) == waiting_counts[queue, priority] or not buffer.can_receive
            for buffer in kit.store._claims._buffers
            if (buffer.ready_list.queue, buffer.ready_list.priority) == (queue, priority)
        )

    acknowledgements_sent = Event()
    kit.store._work_link.do(acknowledgements_sent.set)
    until(acknowledgements_sent.is_set)
    until(lambda: not kit.store._claims._probed_since and all(is_delivered(*key) for key in waiting_counts))


@pytest.mark.parametrize("consumer_channels", [2, 100])
@pytest.mark.parametrize("seed", range(size(3, 20)))
def test_each_claim_takes_the_highest_waiting_priority(kit, seed, consumer_channels):
    """New priorities appear during a backlog, and running tasks fill the consumers of the others."""
    for node in kit.store._settings.nodes:
        node.channel_max = RESERVED_CHANNELS + 2 + consumer_channels
    random, producer = Random(seed), kit.open()
    kit.publish(*(f"0 {number}" for number in range(2 * STEPS)), store=producer)
    waiting_counts = Counter({("q", 0): 2 * STEPS})
    running_names = []
    for step in range(STEPS):
        (name,) = kit.claim()
        _, highest_priority = max(+waiting_counts)
        assert int(name.split()[0]) == highest_priority, f"step {step}"
        waiting_counts["q", highest_priority] -= 1
        running_names.append(name)
        if not highest_priority or random.random() < 0.3:
            kit.ack(running_names.pop(random.randrange(len(running_names)) if highest_priority else -1))
        if random.random() < 0.2:
            priority, count = random.randint(1, 4), random.randint(1, 5)
            names = [f"{priority} {step}.{number}" for number in range(count)]
            kit.publish(*names, priority=priority, store=producer)
            waiting_counts["q", priority] += count
        wait_for_deliveries(kit, waiting_counts)


def test_urgent_task_is_claimed_while_running_tasks_fill_its_consumer(kit):
    urgent_names = [f"U{number}" for number in range(6)]
    kit.publish("A")
    kit.publish(*urgent_names, priority=5)
    for count, name in enumerate(urgent_names, 1):
        assert kit.claim() == [name]
        wait_for_deliveries(kit, {("q", 0): 1, ("q", 5): len(urgent_names) - count})


def test_resumed_queue_gets_its_turn_during_a_backlog(kit):
    kit.publish(*(f"A{number}" for number in range(10)))
    kit.publish("B", queue="other")
    kit.configure("other", paused=True)
    assert kit.claim(1, "q", "other") == ["A0"]
    kit.configure("other", paused=False)
    wait_for_deliveries(kit, {("q", 0): 9, ("other", 0): 1})
    assert sorted(kit.claim_one_by_one(2, "q", "other")) == ["A1", "B"]
