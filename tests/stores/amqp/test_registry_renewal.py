"""Reading the queue registry resets the delivery count of its message without depending on a single mechanism."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from taskmq._stores.amqp import alarms, queue_registry
from taskmq._stores.amqp.topology import MAX_RETURNS, QUORUM
from taskmq._stores.registry import open_store
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP
READS = 5 * MAX_RETURNS
"""More than the delivery limit of the namespace's policy."""


@pytest.fixture
def store(monkeypatch):
    """Yield a store with one queue under a delivery limit, and treat the broker's relay as unreliable."""
    monkeypatch.setattr(alarms, "CHECK_TIMEOUT", 60)
    with closing(open_store(rabbitmq_server().url(), namespace=f"limited-{uuid.uuid4().hex}")) as store:
        store.pause_queue("mail", True)
        if store._publish_link.release >= (3, 12):  # on earlier brokers, taskmq must avoid the relay by default
            monkeypatch.setattr(queue_registry, "MIN_RELIABLE_RELAY_VERSION", (1000,))
        yield store
        store.flush()


def assert_stays_readable(store):
    """Read through both connections of the store, and check that no temporary connection remains."""
    registry, work_link = store._queue_registry, store._work_link
    for _ in range(READS):
        assert store.queue_names() == ["mail"]
    for _ in range(READS):
        assert list(work_link.ask(partial(registry.read_steps, work_link)).queues) == ["mail"]
    until(lambda: len(work_link._connections) == len(store._publish_link._connections) == 1)


def test_registry_stays_readable_when_the_relay_forwards_nothing(store):
    """RabbitMQ 3.10 can leave the relay in this state while a node is down."""

    def replace_relay(channel):
        yield partial(channel.queue_delete, store._names.relay)
        yield partial(channel.queue_declare, store._names.relay, durable=True, arguments=QUORUM)

    store._publish_link.ask(replace_relay)
    assert_stays_readable(store)


@pytest.mark.parametrize("timeout", [0, 0.001, 0.003, 0.01])
def test_registry_stays_readable_when_the_alarm_check_times_out(store, monkeypatch, timeout):
    monkeypatch.setattr(alarms, "CHECK_TIMEOUT", timeout)
    generation = store._publish_link.generation
    assert_stays_readable(store)
    assert store._publish_link.generation == generation


def test_registry_stays_readable_during_an_alarm(store):
    assert_stays_readable(store)  # both connections have now enqueued
    rabbitmq_server().alarm("memory", True)
    try:
        assert_stays_readable(store)
    finally:
        rabbitmq_server().alarm("memory", False)


@pytest.mark.parametrize("timeout", [0.01, 60])
def test_renewal_loses_no_concurrent_change(store, monkeypatch, timeout):
    monkeypatch.setattr(alarms, "CHECK_TIMEOUT", timeout)

    def read_and_add(name):
        for _ in range(3 * MAX_RETURNS):
            store.queue_names()
        store.pause_queue(name, True)

    names = [f"queue-{number}" for number in range(9)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(read_and_add, names))
    assert store.queue_names() == ["mail", *names]
