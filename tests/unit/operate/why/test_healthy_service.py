"""Customers at the limits of their plans, a long import and one customer's outage are no incident of the service."""

import time

import pytest

from taskmq import App, QueueConfig, Rate, Retry
from taskmq.metrics import of_store
from taskmq.web.history import sample
from taskmq.web.snapshot import Snapshot

pytestmark = pytest.mark.simulated
MINUTES = 12


def read_gauge(metrics, name):
    return max((sample.value for metric in metrics if metric.name == name for sample in metric.samples), default=0)


@pytest.mark.parametrize("has_held_order", [False, True])
def test_only_a_held_order_and_the_failing_customer_are_reported(has_held_order):
    app, successes = App("memory://", queues={"default": QueueConfig(on_dead="hold")}), []

    @app.task(name="deliver")
    def deliver(seconds, is_down=False):
        if is_down:
            raise ConnectionError
        time.sleep(seconds)
        successes.append(time.monotonic())

    @app.task(name="import")
    def import_documents():
        return [deliver.step(2) for _ in range(400)]

    app.customer("free").configure(max_running=1)
    app.customer("basic").configure(rate=Rate(count=1, per=2))
    app.customer("importer").configure(max_running=1)
    app.enqueue_many(deliver.using(partition="free").message(2) for _ in range(400))
    app.enqueue_many(deliver.using(partition="basic").message(0) for _ in range(400))
    app.enqueue_many(deliver.using(partition="down").message(0, is_down=True) for _ in range(40))
    import_documents.using(partition="importer", ordered_by="import").enqueue()
    if has_held_order:
        stuck = deliver.using(partition="stuck", ordered_by="stuck/1", retry=Retry(max_attempts=1))
        app.enqueue_many([stuck.message(0, is_down=True), stuck.message(0)])

    with app, app.worker(concurrency=8):
        time.sleep(30)
        before, demands, rates, seen_findings = None, [], [], set()
        began, earlier_count = time.monotonic(), len(successes)
        for _ in range(MINUTES * 4):
            snapshot = Snapshot(app.store.now(), [app.queue("default").stats()], app.workers())
            findings = [finding for finding in app.doctor() if finding.check not in ("durability", "clock")]
            metrics = list(of_store(snapshot.queues, snapshot.workers, findings, snapshot.at, app.limits()))
            seen_findings |= {(finding.check, finding.text.partition(" with ")[0]) for finding in findings}
            demands.append(read_gauge(metrics, "taskmq_queue_demand"))
            assert read_gauge(metrics, "taskmq_queue_oldest_seconds") < 60
            assert read_gauge(metrics, "taskmq_queue_held") == has_held_order
            rates += [sample(before, snapshot).total().succeeded] if before else []
            before = snapshot
            time.sleep(15.01)
        true_rate = (len(successes) - earlier_count) * 60 / (time.monotonic() - began)

    assert max(demands) <= 8
    assert all(rate == pytest.approx(true_rate, rel=0.1) for rate in rates), (true_rate, rates)
    expected_findings = {("customers", "only the tasks of customer down keep failing in deliver")}
    if has_held_order:
        expected_findings.add(
            ("partitions", "order !stuck/1 (customer stuck) of queue default is stopped at a failed task,")
        )
    assert seen_findings == expected_findings
