"""A parent reads the latest failure of a child that another program has run."""

import pytest

from taskmq import App, Retry, TaskFailed, current
from taskmq.outcome import Dead
from taskmq.transport.base import Reserve, Settle, Settlement

pytestmark = pytest.mark.simulated


def fail_child(app, reason):
    (delivery,) = app.store.reserve(Reserve(queues=["remote"], limit=1, worker="remote")).deliveries
    app.store.settle(Settle(items=[Settlement(delivery, Dead(reason))]))
    return app.handle(delivery.id)


def test_parent_sees_the_second_failure_of_a_retried_child():
    with App("memory://") as app:

        @app.task(retry=Retry(max_attempts=1))
        def parent():
            current().result(current().spawn("charge", app.ref("charge", queue="remote").message()))

        handle = parent.enqueue()
        with app.worker() as worker:
            worker.drain()
            fail_child(app, "declined")
            with pytest.raises(TaskFailed, match="declined"):
                handle.result(10)
            handle.retry()
            worker.drain()
            fail_child(app, "expired card")
            with pytest.raises(TaskFailed, match="expired card"):
                handle.result(10)
