"""Every way to retry many failed tasks keeps the order of an ordered partition, on every store."""

import uuid
from contextlib import closing

import pytest

from taskmq import App, Dead, InvalidArgument, Retry, TaskState, control, current, outcome
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.common.checkpoints import stored_values
from taskmq._utils.clock import SECOND, SystemClock
from taskmq.testing import Sandbox
from taskmq.web.actions import SELECTION_OPERATIONS
from taskmq.web.bulk import BULK_ACTIONS
from taskmq.web.selection import LATEST, Selection, select_by_id
from tests.stores.factories import STORES, WITH_CLUSTER, rabbitmq, rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

FAILURE = outcome.Dead("permanent", "OSError")
TASKS = 45
"""More than a page, and more than the 32 messages that RabbitMQ requeues in order."""


def retry_group(app):
    action = BULK_ACTIONS["retry"]
    return action.run(Selection(queue="default", until=LATEST), app.store, None, TASKS)[0].done


def retry_selection(app):
    operation = SELECTION_OPERATIONS["retry"]
    batch = select_by_id(app.store, operation, [task.id for task in app.tasks(state="failed")])
    return operation.run(app.store, batch).done


ROUTES = {
    "all": lambda app: app.tasks(state="failed").retry_all(),
    "selection": retry_selection,
    "group": retry_group,
}


def run_tasks(store, ending, count=TASKS):
    """Claim and settle the tasks one at a time, and return their ids."""
    task_ids, params = [], Claim(queues=["default"], limit=1, worker="w", lease=3600 * SECOND)

    def has_run_all():
        while deliveries := store.claim(params).deliveries:
            task_ids.append(deliveries[0].id)
            store.settle(Settle(items=[Settlement(deliveries[0], ending)]))
        return len(task_ids) == count

    until(has_run_all)
    return task_ids


@pytest.mark.parametrize(
    "factory",
    [
        *(pytest.param(STORES[name], id=name) for name in WITH_CLUSTER),
        *(pytest.param(factory, marks=GROUP) for factory in (rabbitmq, rabbitmq_with_state)),
    ],
)
def test_retried_tasks_run_in_their_original_order(factory, tmp_path, monkeypatch):
    monkeypatch.setattr(control, "PAGE", 20)
    folder = tmp_path / uuid.uuid4().hex
    folder.mkdir()
    with closing(App("memory://")) as app:
        app._store = store = factory(SystemClock(), folder)
        app.queue("default").configure(on_dead="continue")
        task_ids = [app.ref("send").using(ordered_by="order-7").enqueue().id for _ in range(TASKS)]
        for retry in ROUTES.values():
            assert run_tasks(store, FAILURE) == task_ids
            assert retry(app) == TASKS
        assert run_tasks(store, outcome.Ack()) == task_ids
        store.flush()


@pytest.mark.parametrize("route", ROUTES)
def test_orders_within_a_customer_follow_their_failures_instead_of_their_ids(route):
    with closing(App("memory://")) as app:
        app.queue("default").configure(on_dead="continue")
        for number in range(TASKS):
            app.ref("send").using(partition="shop", ordered_by="order-7").enqueue(number)
        first_id, *other_ids = run_tasks(app.store, FAILURE)
        app.handle(first_id).retry()
        run_tasks(app.store, FAILURE, count=1)
        ROUTES[route](app)
        assert run_tasks(app.store, outcome.Ack()) == [*other_ids, first_id]


class Shop:
    """An app whose orders spawn payments, which fail until the bank is up."""

    def __init__(self, child_options):
        self.app, self.payments, self.is_bank_up = App("memory://"), [], False

        @self.app.task(name="pay")
        def pay(order):
            if not self.is_bank_up:
                raise Dead("the bank is down")
            self.payments.append(order)

        @self.app.task(name="checkout", retry=Retry(max_attempts=3))
        def checkout(order):
            current().result(current().spawn("pay", pay.using(**child_options(order)).message(order)))

        self.checkout = checkout

    def fail_orders(self, sandbox):
        """Let three orders fail, end the bank's outage, and return their handles."""
        self.app.queue("default").configure(on_dead="hold")
        handles = []
        for order in range(3):
            handles.append(self.checkout.enqueue(order))
            sandbox.run("1m", raise_errors=False)
        assert {handle.state() for handle in handles} == {TaskState.FAILED}
        self.is_bank_up = True
        return handles


CHILD_OPTIONS = {
    "plain": lambda order: {},
    "keyed": lambda order: {"key": f"pay-{order}"},
    "ordered": lambda order: {"partition": f"!order-{order}"},
    "keyed and ordered": lambda order: CHILD_OPTIONS["keyed"](order) | CHILD_OPTIONS["ordered"](order),
}


@pytest.mark.parametrize("page_size", [1, 3, 100])
@pytest.mark.parametrize("start_over", [False, True])
@pytest.mark.parametrize("child", CHILD_OPTIONS)
def test_parents_finish_after_they_are_retried_with_their_children(monkeypatch, child, start_over, page_size):
    monkeypatch.setattr(control, "PAGE", page_size)
    shop = Shop(CHILD_OPTIONS[child])
    with closing(shop.app), Sandbox(shop.app) as sandbox:
        handles = shop.fail_orders(sandbox)
        shop.app.tasks(state="failed").retry_all(start_over=start_over)
        sandbox.run("1h")
        assert {handle.state() for handle in handles} == {TaskState.SUCCEEDED}
        assert sorted(shop.payments) == [0, 1, 2]


def test_starting_only_the_parents_over_runs_only_new_children():
    shop = Shop(CHILD_OPTIONS["plain"])
    with closing(shop.app), Sandbox(shop.app) as sandbox:
        shop.fail_orders(sandbox)
        assert shop.app.tasks(state="failed", handler="checkout").retry_all(start_over=True) == 3
        sandbox.run("1h")
        assert sorted(shop.payments) == [0, 1, 2]


def test_rejected_start_over_leaves_no_failed_task_without_its_checkpoints(monkeypatch):
    monkeypatch.setattr(control, "PAGE", 1)
    shop = Shop(CHILD_OPTIONS["plain"])
    with closing(shop.app), Sandbox(shop.app) as sandbox:
        handles = shop.fail_orders(sandbox)
        (child,) = (task for task in shop.app.tasks(handler="pay") if task.parent == handles[1].id)
        shop.app.store.replay([child.id])
        with pytest.raises(InvalidArgument, match=f"would spawn child {child.id} again"):
            shop.app.tasks(state="failed", handler="checkout").retry_all(start_over=True)
        values = stored_values(shop.app.store, [handle.id for handle in handles])
        assert [handle.state() for handle in handles] == [TaskState.FAILED, TaskState.FAILED, TaskState.QUEUED]
        assert [bool(task_values) for task_values in values] == [True, True, False]
