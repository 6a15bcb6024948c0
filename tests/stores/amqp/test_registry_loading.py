"""A worker's connection retries a failed read of the queue registry."""

import uuid
from contextlib import closing
from queue import Queue

import pytest
from pika.adapters.select_connection import IOLoop

from taskmq._stores.amqp import claims
from taskmq._stores.registry import open_store
from taskmq.errors import TransportUnavailable
from tests.support.rabbitmq_server import GROUP, rabbitmq_server

pytestmark = GROUP
TIMEOUT = 30


@pytest.fixture
def retries(monkeypatch):
    """Return the scheduled retries, which the test runs instead of the timer."""
    callbacks, call_later = Queue(), IOLoop.call_later

    def record_retry(loop, delay, callback):
        if delay == claims.REGISTRY_RETRY_INTERVAL:
            callbacks.put(callback)
        return call_later(loop, delay, callback)

    monkeypatch.setattr(claims, "REGISTRY_RETRY_INTERVAL", 86_400)
    monkeypatch.setattr(IOLoop, "call_later", record_retry)
    return callbacks


@pytest.mark.parametrize(("reconnects", "expected_loads"), [(False, 1), (True, 0)])
def test_retry_loads_the_registry_only_on_the_connection_that_failed(retries, monkeypatch, reconnects, expected_loads):
    def fail(link, channel):
        raise TransportUnavailable("another client holds the registry")

    with closing(open_store(rabbitmq_server().url(), namespace=uuid.uuid4().hex)) as store:
        store.queue_names()
        with monkeypatch.context() as patch:
            patch.setattr(store._queue_registry, "read_steps", fail)
            store._work_link.connect(TIMEOUT)
            retry = retries.get(timeout=TIMEOUT)
        if reconnects:
            store._work_link.reconnect()
            assert store._claims._registry_loaded.wait(TIMEOUT)
        loads = []
        with monkeypatch.context() as patch:
            patch.setattr(store._claims, "_load_registry", lambda: loads.append(True))
            retry()
        assert len(loads) == expected_loads
        store.flush()
