"""Every way to retry many failed tasks keeps the order of an ordered partition, on every store."""

from __future__ import annotations

import uuid
from contextlib import closing

import pytest

from taskmq import App, Dead, TaskState, control, current, outcome
from taskmq._utils.clock import SECOND, SystemClock
from taskmq.testing import Sandbox
from taskmq.transport.base import Reserve, Settle, Settlement
from taskmq.web.actions import SELECTION_ACTIONS
from taskmq.web.bulk import BULK_ACTIONS
from taskmq.web.selection import LATEST, Selection
from tests.stores import STORES, rabbitmq, rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

FAILURE = outcome.Dead("permanent", "OSError")
TASKS = 45
"""More than a page, and more than the 32 messages that RabbitMQ requeues in order."""


def retry_group(app):
    action = BULK_ACTIONS["retry"]
    return action.act(app.store, action.batch(app.store, Selection(queue="default", until=LATEST), None, TASKS).ids)


ROUTES = {
    "all": lambda app: app.tasks(state="failed").retry_all(),
    "selection": lambda app: SELECTION_ACTIONS["retry"](app.store, [task.id for task in app.tasks(state="failed")]),
    "group": retry_group,
}


def run_tasks(store, ending, count=TASKS):
    """Claim and settle the tasks one at a time, and return their ids."""
    task_ids, params = [], Reserve(queues=["default"], limit=1, worker="w", lease=3600 * SECOND)

    def has_run_all():
        while deliveries := store.reserve(params).deliveries:
            task_ids.append(deliveries[0].id)
            store.settle(Settle(items=[Settlement(deliveries[0], ending)]))
        return len(task_ids) == count

    until(has_run_all)
    return task_ids


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    "factory",
    [
        *(pytest.param(factory, id=name) for name, factory in STORES.items()),
        *(pytest.param(factory, marks=GROUP) for factory in (rabbitmq, rabbitmq_with_state)),
    ],
)
def test_retried_tasks_run_in_their_original_order(factory, route, tmp_path, monkeypatch):
    monkeypatch.setattr(control, "PAGE", 20)
    folder = tmp_path / uuid.uuid4().hex
    folder.mkdir()
    with closing(App("memory://")) as app:
        app._store = store = factory(SystemClock(), folder)
        task_ids = [app.ref("send").using(ordered_by="order-7").enqueue().id for _ in range(TASKS)]
        assert run_tasks(store, FAILURE) == task_ids
        assert ROUTES[route](app) == TASKS
        assert run_tasks(store, outcome.Ack()) == task_ids
        store.flush()


@pytest.mark.parametrize("route", ROUTES)
def test_orders_within_a_customer_follow_their_failures_instead_of_their_ids(route):
    with closing(App("memory://")) as app:
        for number in range(TASKS):
            app.ref("send").using(partition="shop", ordered_by="order-7").enqueue(number)
        first_id, *other_ids = run_tasks(app.store, FAILURE)
        app.handle(first_id).retry()
        run_tasks(app.store, FAILURE, count=1)
        ROUTES[route](app)
        assert run_tasks(app.store, outcome.Ack()) == [*other_ids, first_id]


@pytest.mark.parametrize("page_size", [2, 100])
@pytest.mark.parametrize("start_over", [False, True])
def test_retrying_parents_with_their_children_runs_each_child_once(monkeypatch, page_size, start_over):
    monkeypatch.setattr(control, "PAGE", page_size)
    app, payments, is_bank_down = App("memory://"), [], True

    @app.task(name="pay")
    def pay(order, depth):
        if depth:
            return current().result(current().spawn("pay", pay.message(order, depth - 1)))
        if is_bank_down:
            raise Dead("the bank is down")
        return payments.append(order)

    with closing(app), Sandbox(app) as sandbox:
        handles = [pay.enqueue(order, 2) for order in range(3)]
        sandbox.run("1h", raise_errors=False)
        is_bank_down = False
        app.tasks(state="failed").retry_all(start_over=start_over)
        sandbox.run("1h")
        assert sorted(payments) == [0, 1, 2]
        assert {handle.state() for handle in handles} == {TaskState.SUCCEEDED}
