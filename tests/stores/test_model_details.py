"""Details in which the stores match each other, although the model does not promise them."""

from contextlib import closing

import pytest

from taskmq import Limit, QueueConfig, QueueFull
from taskmq._stores.base import Claim
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit, occupy
from tests.stores.sql.helpers import enqueue_all, message

STORE_NAMES = ("memory", "sqlite", "postgresql", "mariadb", "redis")


@pytest.fixture(params=STORE_NAMES)
def store(request, tmp_path):
    with closing(STORES[request.param](FakeClock(), tmp_path)) as store:
        yield store


def claim(store, **options):
    claimed = store.claim(Claim(queues=["q"], limit=2, worker="w", lease=1_000_000, **options))
    return len(claimed.deliveries), claimed.more


def test_cancelled_task_that_was_set_aside_repeats_no_claim(store):
    task = message("q", "!order")
    enqueue_all(store, task)
    assert claim(store, without=[("h", "")], set_aside=[("q", "h", "")]) == (0, True)
    store.cancel([task.id])
    assert claim(store) == (0, False)
    enqueue_all(store, message("q", "!order"))
    assert claim(store) == (1, False)


def test_rejected_batch_creates_no_queue(store):
    store.configure_queues({"full": QueueConfig(max_queued=1)})
    with pytest.raises(QueueFull):
        enqueue_all(store, message("new"), message("full"), message("full"))
    assert [queue.name for queue in store.stats()] == ["full"]


@pytest.mark.parametrize("store_name", STORE_NAMES)
def test_claim_from_two_queues_notices_the_first_block_end_and_expiry(store_name, tmp_path):
    with Kit(STORES[store_name], tmp_path) as kit:
        for name, delay in (("early", 10), ("late", 100)):
            kit.enqueue(name, partition=f"!{name}")
            assert kit.claim(1) == [name]
            kit.retry(name, delay)
            kit.enqueue(f"expires {name}", queue="other", expires=delay)
        kit.advance(11)
        assert sorted(kit.claim(4, "q", "other")) == ["early", "expires late"]


@pytest.mark.parametrize("settings", [{}, {"order": "aging", "share": "starts"}, {"order": "aging", "share": "time"}])
@pytest.mark.parametrize("name", STORE_NAMES)
def test_task_that_returns_from_its_key_passes_no_more_urgent_task_of_its_customer(name, settings, tmp_path):
    limit = Limit("provider", 1)
    with Kit(STORES[name], tmp_path) as kit:
        kit.configure(**settings)
        occupy(kit, limit)
        kit.enqueue("limited", partition="a", limit=limit)
        assert kit.claim(1) == []
        kit.ack("running")
        kit.enqueue("urgent", partition="a", priority=9)
        assert kit.work_off() == ["urgent", "limited"]
