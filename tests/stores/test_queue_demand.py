"""The metric ``taskmq_queue_demand`` counts only the starts that a queue's rate allows soon."""

from contextlib import closing

import pytest

from taskmq import App, Rate
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.metrics import of_store
from taskmq.outcome import Ack
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES


def read_demand(store):
    metrics = of_store(store.stats(), [], [], store.now())
    return next(metric.samples[0].value for metric in metrics if metric.name == "taskmq_queue_demand")


@pytest.mark.parametrize(
    ("rate", "before_starts", "after_starts"),
    [("2/h", 2, 0), ("2/m", 11, 1), (Rate(count=4, per=8, burst=1), 151, 1), ("100/s", 300, 1)],
)
@pytest.mark.parametrize("name", list(STORES))
def test_demand_of_a_queue_follows_its_rate(name, rate, before_starts, after_starts, tmp_path):
    with closing(App("memory://")) as app:
        store = app._store = STORES[name](FakeClock(), tmp_path)
        app.queue("default").configure(rate=rate)
        app.enqueue_many(app.ref("send").message() for _ in range(300))
        assert read_demand(store) == before_starts
        while deliveries := store.claim(Claim(queues=["default"], limit=100, worker="w")).deliveries:
            store.settle(Settle(items=[Settlement(delivery, Ack(), 0) for delivery in deliveries]))
        assert read_demand(store) == after_starts
