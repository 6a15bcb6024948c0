"""The process that ends the last lease of a task logs and counts its failure."""

from contextlib import closing

import pytest

from taskmq import App, Retry
from taskmq._stores.base import Claim, Extend, Maintain, Renewal
from taskmq._stores.crashes import Crash
from taskmq.metrics import of_worker
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.support.waiting import until


def crash(app, clock):
    """Let the leases of two started tasks expire. Return the id of the one that has no attempt left."""
    payment = app.ref("pay", retry=Retry(max_attempts=1)).enqueue()
    app.ref("pay").enqueue()
    deliveries = app.store.claim(Claim(queues=["default"], limit=2, worker="killed")).deliveries
    app.store.extend(Extend(items=[Renewal(delivery, started=True) for delivery in deliveries]))
    clock.advance(100)
    return payment.id


@pytest.mark.parametrize("queues", [[], ["default"], ["default", "mail"]], ids=["maintenance", "claim", "two-queues"])
@pytest.mark.parametrize("store", IMPLEMENTATIONS)
def test_store_reports_a_final_crash_once(store, queues, tmp_path, caplog):
    clock, crashes = FakeClock(), []
    with closing(App("memory://")) as app:
        app._store = STORES[store](clock, tmp_path)
        app.store.crash_reporter.count = crashes.append
        task_id = crash(app, clock)
        for _ in range(3):
            app.store.claim(Claim(queues=queues, limit=2, worker="w")) if queues else app.store.maintain(Maintain())
    assert crashes == [Crash(task_id, "default", "pay", "max_attempts")]
    assert caplog.text.count(f"task {task_id} (pay) failed permanently (max_attempts): the worker died") == 1


@pytest.mark.simulated
def test_worker_counts_a_crash_as_a_dead_attempt(tmp_path):
    clock = FakeClock()
    with closing(App("memory://")) as app:
        app._store = STORES["memory"](clock, tmp_path)
        app.task(name="pay")(lambda: None)
        task_id = crash(app, clock)
        with app.worker() as worker:
            until(lambda: app.get(task_id).state == "FAILED")
        samples = [sample for metric in of_worker(worker).collect() for sample in metric.samples]
    assert [sample.value for sample in samples if sample.labels.get("outcome") == "dead"] == [1]
