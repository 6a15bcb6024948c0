"""A fixed prefetch does not hold tasks that count toward a rate from their claim."""

import time

import pytest

from taskmq import App, Limit, QueueConfig
from tests.support.signals import Gate

pytestmark = pytest.mark.simulated


@pytest.mark.parametrize("limited_by", ["key", "queue", "operator"])
def test_busy_worker_hands_back_limited_tasks(limited_by):
    app = App("memory://", queues={"default": QueueConfig(rate="100/h" if limited_by == "queue" else None)})
    gate = Gate()

    @app.task(limit=Limit("api", rate="100/h") if limited_by == "key" else None)
    def call() -> None:
        gate.pass_through()

    handles = app.enqueue_many([call.message() for _ in range(4)])
    if limited_by == "operator":
        app.queue("default").configure(rate="100/h")
    with app.worker(concurrency=1, prefetch=8) as worker:
        time.sleep(0.05)
        assert worker.stats.handed_back == 3
        gate.open()
        assert [handle.result(timeout=1) for handle in handles] == [None] * 4
    app.close()


def test_running_worker_notices_an_operator_s_rate():
    gate = Gate()
    with App("memory://") as app:
        call = app.task(name="call")(lambda: gate.pass_through())
        with app.worker(concurrency=1, prefetch=8) as worker:
            time.sleep(1)
            app.queue("default").configure(rate="100/h")
            time.sleep(5)
            app.enqueue_many([call.message() for _ in range(4)])
            time.sleep(0.05)
            handed_back = worker.stats.handed_back
            gate.open()
    assert handed_back == 3
