"""A parent reads the latest failure of a child that another program has run."""

import pytest

from taskmq import App, Retry, TaskFailed, current
from taskmq._jobs.endings.reactions import react_to
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Dead

pytestmark = pytest.mark.simulated


def fail_child(app, reason):
    (delivery,) = app.store.claim(Claim(queues=["remote"], limit=1, worker="remote")).deliveries
    app.store.settle(Settle(items=[Settlement(delivery, Dead(reason))]))
    return app.handle(delivery.id)


def test_parent_sees_the_second_failure_of_a_retried_child(monkeypatch):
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
            monkeypatch.setattr(app.store, "pending_links", lambda *_, **__: [])  # the parent reads the record itself
            fail_child(app, "expired card")
            handle.run_now()
            with pytest.raises(TaskFailed, match="expired card"):
                handle.result(10)


def test_parent_of_a_retried_child_is_shown_as_waiting_for_that_child():
    with App("memory://") as app:

        @app.task
        def parent():
            current().result(current().spawn("charge", app.ref("charge", queue="remote").message()))

        handle = parent.enqueue()
        with app.worker() as worker:
            worker.drain()
        child = fail_child(app, "declined")
        react_to(app.store, [child.id])  # reports the failure, but does not run the parent
        child.retry()
        with app.worker() as worker:
            worker.drain()
        assert handle.status().state == "RETRYING"
        assert handle.status().waiting_for == ["charge"]


@pytest.mark.parametrize("state", ["CANCELLED", "FAILED"])
@pytest.mark.parametrize("has_sibling", [False, True])  # with a sibling, the parent reads the reports again
def test_parent_wakes_if_its_child_ends_just_after_the_read_of_its_record(monkeypatch, state, has_sibling):
    with App("memory://") as app:
        child_ids, get = [], app.store.get

        def get_and_end_child(task_ids):
            tasks = get(task_ids)
            if child_ids and list(task_ids) == child_ids:
                child = app.handle(child_ids.pop())
                if state == "CANCELLED":
                    child.cancel()
                else:
                    fail_child(app, "declined")
                    react_to(app.store, [child.id])
            return tasks

        @app.task
        def parent():
            if has_sibling:
                current().spawn("mail", app.ref("mail", queue="unserved").message())
            child = current().spawn("charge", app.ref("charge", queue="remote").message())
            if current().epoch == 1:
                child_ids.append(child.id)
            with pytest.raises(TaskFailed):
                current().result(child)
            return child.state().name

        monkeypatch.setattr(app.store, "get", get_and_end_child)
        handle = parent.enqueue()
        with app.worker():
            assert handle.result(timeout=2) == state
