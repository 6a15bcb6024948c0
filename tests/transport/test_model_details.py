"""Details in which the built-in stores match the memory model, but which a third-party store need not."""

from contextlib import closing

import pytest

from taskmq import QueueConfig, QueueFull
from taskmq.testing.clock import FakeClock
from taskmq.transport.base import Reserve
from tests.stores import STORES
from tests.transport.sql.helpers import message, publish_all


@pytest.fixture(params=["memory", "sqlite", "postgresql", "mariadb", "redis"])
def store(request, tmp_path):
    with closing(STORES[request.param](FakeClock(), tmp_path)) as store:
        yield store


def reserve(store, **options):
    reserved = store.reserve(Reserve(queues=["q"], limit=2, worker="w", lease=1_000_000, **options))
    return len(reserved.deliveries), reserved.more


def test_cancelled_task_that_was_set_aside_repeats_no_claim(store):
    task = message("q", "!order")
    publish_all(store, task)
    assert reserve(store, without=[("h", "")], set_aside=[("q", "h", "")]) == (0, True)
    store.cancel([task.id])
    assert reserve(store) == (0, False)
    publish_all(store, message("q", "!order"))
    assert reserve(store) == (1, False)


def test_rejected_batch_creates_no_queue(store):
    store.configure_queues({"full": QueueConfig(max_queued=1)})
    with pytest.raises(QueueFull):
        publish_all(store, message("new"), message("full"), message("full"))
    assert [queue.name for queue in store.stats()] == ["full"]
