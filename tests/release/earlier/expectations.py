"""What the checkout must do with the data that ``storing.py`` has stored.

Each function checks the features that one release has added. It begins a few minutes after the recording. At its first
``yield``, a worker runs until the yielded condition holds and the queues are drained. At its second, the same happens
an hour later. ``shop.calls`` has only the calls since the upgrade, so it shows any work that is repeated.
"""

import pytest

from taskmq import App, IdempotencyConflict, Partition, TaskState
from tests.release.earlier.shop import PADDING, Refunded, Shop, register_encrypted_tasks
from tests.release.earlier.storing import CUSTOMERS, TIMEOUT, Phases, debounce, start_keyed_jobs

SECRETS = ("charge", "refund", "argument", "message", "post", "cursor", "mail")


def check_tasks(shop: Shop) -> Phases:
    app, book, calls = shop.app, shop.book, shop.calls
    states = [shop.info(name).state for name in ("succeeded", "failed", "cancelled")]
    assert states == [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED]
    assert (shop.handle("succeeded").result(0), shop.info("failed").reason) == (7, "out of stock")
    assert [task.id for task in app.tasks(tag="invoice")] == [shop.ids["succeeded"]]
    assert (
        book.using(key="finished", tags=["invoice"], retention="1d").enqueue("succeeded", 7).id == shop.ids["succeeded"]
    )
    assert book.using(key="waiting").enqueue("large", 0, PADDING).id == shop.ids["large"]
    config = app.queue("aging").stats().config
    assert (config.order, config.weight, app.partition("aging", "heavy").info().weight) == ("aging", 3, 2)
    book.using(partition="!plain").enqueue("ordered", 2)
    book.using(queue="aging", partition=Partition("heavy", weight=2)).enqueue("aging", 2)
    yield lambda: len(calls["crash"]) == 2
    assert calls["priorities"] == [7, 1]
    assert calls["ordered"] == calls["aging"] == [0, 1, 2]
    assert (sorted(calls["limited"]), calls["delayed"], calls["retry"]) == ([0, 1], [0], [2])
    assert sorted(calls["crash"]) == ["begun", "parked"]
    assert (shop.handle("large").result(0), shop.info("expired").state) == (len(PADDING), TaskState.EXPIRED)
    assert not any(calls[group] for group in ("held", "paused queue", "paused customer"))
    assert shop.handle("failed").retry()
    app.partition("held", "!order").release()
    app.queue("paused").resume()
    app.partition("default", "dormant").resume()
    yield None
    assert (calls["failed"], calls["held"]) == (["repaired"], ["repaired", "behind"])
    assert calls["paused queue"] == calls["paused customer"] == calls["large"] == [0]
    assert not any(calls[group] for group in ("succeeded", "cancelled", "expired"))


def check_schedules_and_workflows(shop: Shop) -> Phases:
    calls = shop.calls
    (tick,) = shop.app.schedule("leap").next(1)
    assert f"{tick:%d %b %H:%M} {tick.tzinfo}" == "29 Feb 03:00 Europe/Warsaw"
    yield lambda: calls["once"]
    assert (calls["workflow"], shop.handle("workflow").result(0)) == ([22, [20, 22]], [20, 22])
    assert calls["rate"] == []
    yield lambda: calls["hourly"]
    assert (calls["rate"], calls["once"], calls["paused schedule"]) == ([1], [0], [])


def check_checkpoints_and_debouncing(shop: Shop) -> Phases:
    assert debounce(shop, 2).id == shop.ids["debounced"]
    assert [task.id for task in shop.app.by_external_id("order-7")] == [shop.ids["external"]]
    shop.handle("long").send("resume", "now")
    yield None
    assert (shop.handle("long").result(0), shop.calls["long"]) == ([42, "yes", "now"], [])
    assert [document for batch in shop.calls["batch"] for document in batch] == ["a", "b"]
    assert shop.calls["debounced"] == []
    yield None
    assert shop.calls["debounced"] == [2]


def check_children_and_budgets(shop: Shop) -> Phases:
    shop.handle("order").send("resume", True)
    yield None
    assert (shop.calls["job"], shop.calls["budget"]) == (["ship"], [])
    yield None
    assert shop.calls["budget"] == [2]


def check_endings_and_orders_of_customers(shop: Shop) -> Phases:
    assert shop.info("child").state is TaskState.SCHEDULED
    for customer in CUSTOMERS:
        assert shop.info(customer).customer == customer
        shop.handle(customer).send("resume", True)
    yield lambda: shop.calls["dead hook"] and shop.info("child").state is TaskState.CANCELLED
    assert [shop.calls[customer] for customer in CUSTOMERS] == [["ship", 0, 1]] * 2
    yield None
    assert shop.calls["dead hook"] == ["begun"]


def check_shares_and_rates(shop: Shop) -> Phases:
    assert shop.app.queue("shared").stats().config.share == "time"
    yield None
    assert (sorted(shop.calls["shared"]), shop.calls["customer's rate"]) == ([*CUSTOMERS], [])
    yield None
    assert shop.calls["customer's rate"] == [1]


def check_plans(shop: Shop) -> Phases:
    basic, premium = (shop.app.partition("planned", customer).info() for customer in ("basic", "premium"))
    assert (basic.max_running, premium.max_running, premium.weight) == (2, 2, 4)
    yield None
    assert shop.calls["basic"] == shop.calls["premium"] == []
    yield None
    assert (shop.calls["basic"], shop.calls["premium"]) == ([1], [2])


def check_digests_and_due_lines(shop: Shop) -> Phases:
    keyed_ids = [task_id for name, task_id in shop.ids.items() if name.startswith("keyed")]
    assert [handle.id for handle in start_keyed_jobs(shop)] == keyed_ids
    shop.book.using(ordered_by="due").enqueue("due line", 3)
    yield None
    assert shop.calls["due line"] == [0, 1, 2, 3]
    yield None


def check_settings_and_handler_pauses(shop: Shop) -> Phases:
    app = shop.app
    for customer in ("suspended", "gold"):
        shop.book.using(queue="later", partition=customer, delay=0).enqueue(customer, 0)
    shop.book.using(key="reminder", replace=True).enqueue("replaced", "new")
    yield None
    gold = app.partition("later", "gold").info()
    assert (shop.calls["suspended"], shop.calls["gold"], gold.weight, gold.max_running) == ([], [0], 5, 3)
    assert (shop.info("replaced").state, shop.calls["replaced"]) == (TaskState.CANCELLED, ["new"])
    assert shop.info("flaky").epoch == 0
    app.customer("suspended").resume()
    app.handler("flaky").resume()
    yield lambda: shop.info("flaky").state.terminal
    assert (shop.calls["suspended"], shop.handle("flaky").result(0)) == ([0], 5)


def check_keys_of_customers_and_inbox(shop: Shop) -> Phases:
    report = shop.book.using(key="report", key_ttl="1d")
    assert report.using(partition="cask").enqueue("report", 0).id == shop.ids["customer's key"]
    with pytest.raises(IdempotencyConflict):
        report.using(partition="dorm").enqueue("report", 0)
    yield None
    yield None
    assert (shop.calls["report"], shop.calls["inbox"]) == ([], [0] if shop.app.config.inbox else [])


def check_budgets_of_customers_and_unions(shop: Shop) -> Phases:
    assert shop.handle("union").result(0) == Refunded(1)
    yield None
    assert (shop.calls["union"], shop.calls["poor"], shop.calls["rich"]) == ([Refunded(2)], [], [])
    yield None
    assert (shop.calls["poor"], shop.calls["rich"]) == ([1], [2])


def check_monthly_plans_and_credits(shop: Shop) -> Phases:
    customer = shop.app.customer("subscriber", queue="budgeted")
    customer.add_credit(60, key="payment-1")
    [usage] = customer.info()
    assert (usage.spent, usage.credit, usage.remaining) == (60, 0, 0)
    yield None
    assert shop.calls["metered"] == []
    customer.add_credit(100, key="payment-2")
    yield lambda: shop.calls["metered"]
    [usage] = customer.info()
    assert (shop.calls["metered"], usage.spent, usage.credit) == ([2], 60, 40)


CHECKS = {
    "0.1-first": check_tasks,
    "0.1": check_schedules_and_workflows,
    "1.0": check_checkpoints_and_debouncing,
    "1.1": check_children_and_budgets,
    "1.2": check_endings_and_orders_of_customers,
    "1.3": check_shares_and_rates,
    "1.4": check_plans,
    "1.5": check_digests_and_due_lines,
    "1.6": check_settings_and_handler_pauses,
    "2.0": check_keys_of_customers_and_inbox,
    "3.0": check_budgets_of_customers_and_unions,
    "4.0": check_monthly_plans_and_credits,
}


def check_encrypted_task(shop: Shop, app: App) -> None:
    """Resume the task of ``store_encrypted_task`` with an app that has its namespace and its key."""
    register_encrypted_tasks(shop, app)
    handle, (child,) = app.handle(shop.ids["encrypted"]), app.tasks(handler="quote")
    assert "secret" not in repr(handle.checkpoints())
    handle.send("resume", True)
    with app.worker():
        assert handle.result(TIMEOUT) == " ".join(f"secret-{name}" for name in SECRETS)
    assert app.handle(child.id).result(0) == "secret-argument"
    assert [event.value["number"] for event in handle.events()] == ["secret-event"]
    assert shop.calls["encrypted"] == ["mail"]
