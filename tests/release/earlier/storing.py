"""Store the tasks of a recording. ``record.py`` runs this module with a release, and ``expectations.py`` checks them.

Each function stores the features that one release has added, and every later release calls it too. A worker runs at
the function's ``yield``, until the yielded condition holds and the queues are drained. The process then ends without
stopping its last worker, as in a crash.
"""

import json
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import taskmq
from taskmq import App, Limit, Partition, QueueConfig, Retry
from tests.release.earlier.shop import DELAY, ENCRYPTION_KEY, PADDING, Card, Refunded, Shop, register_encrypted_tasks

Phases = Iterator[Callable[[], object] | None]
QUEUES = ["default", "aging", "paused", "held", "shared", "planned", "budgeted", "orphans", "crash", "later"]
CUSTOMERS = ("acme", "bolt")
TIMEOUT = 30


def store_tasks(shop: Shop) -> Phases:
    """Store tasks in each state, with priorities, orders, customers, limits and keys."""
    app, book, ids = shop.app, shop.book, shop.ids
    app.store.configure_queues({"aging": QueueConfig(order="aging", weight=3), "held": QueueConfig(on_dead="hold")})
    ids["succeeded"] = book.using(key="finished", tags=["invoice"], retention="1d").enqueue("succeeded", 7).id
    ids["failed"] = shop.fail.enqueue("failed").id
    ids["retry"] = shop.retry.using(priority=5).enqueue().id
    shop.fail.using(queue="held", partition="!order").enqueue("held")
    book.using(queue="held", partition="!order").enqueue("held", "behind")
    yield None
    ids["cancelled"] = (cancelled := book.enqueue("cancelled", 0)).id
    cancelled.cancel()
    for priority in (1, 7):
        book.using(priority=priority).enqueue("priorities", priority)
    for number in range(2):
        book.using(limit=Limit("slot", 1)).enqueue("limited", number)
        book.using(partition="!plain").enqueue("ordered", number)
        book.using(queue="aging", partition=Partition("heavy", weight=2)).enqueue("aging", number)
    ids["large"] = book.using(key="waiting").enqueue("large", 0, PADDING).id
    book.using(delay=DELAY).enqueue("delayed", 0)
    ids["expired"] = book.using(expires=DELAY).enqueue("expired", 0).id
    app.queue("paused").pause()
    book.using(queue="paused").enqueue("paused queue", 0)
    app.partition("default", "dormant").pause()
    book.using(partition="dormant").enqueue("paused customer", 0)
    ids["running"] = shop.hang.using(queue="crash", limit=Limit("crash", 1)).enqueue().id
    book.using(queue="crash", limit=Limit("crash", 1)).enqueue("crash", "parked")


def store_schedules_and_workflows(shop: Shop) -> Phases:
    app, book = shop.app, shop.book
    first = book.step("workflow", 20)
    second = book.using(delay=DELAY).step("workflow", 22)
    shop.ids["workflow"] = app.start(book.step("workflow", [first, second])).id
    for number in range(2):
        book.using(limit=Limit("hourly", rate="1/h")).enqueue("rate", number)
    yield lambda: shop.calls["workflow"] and shop.calls["rate"]
    app.schedule("leap", book.message("cron", 0), cron="0 3 29 2 *", tz="Europe/Warsaw")
    app.schedule("hourly", book.message("hourly", 0), every="1h")
    app.schedule("paused", book.message("paused schedule", 0), every="1m").pause()
    app.schedule("once", book.message("once", 0), at=datetime.now(UTC) + timedelta(seconds=DELAY))


def store_checkpoints_and_debouncing(shop: Shop) -> Phases:
    shop.ids["long"] = (handle := shop.approve.enqueue()).id
    handle.send("early", "yes")
    yield lambda: shop.is_suspended("long")
    for number in range(2):
        shop.ids["debounced"] = debounce(shop, number).id
    shop.app.enqueue_many(shop.index.message(name) for name in ("a", "b"))
    shop.ids["external"] = shop.book.using(external_id="order-7").enqueue("external", 0).id


def debounce(shop: Shop, number: int) -> Any:
    return shop.book.using(debounce=taskmq.Debounce("search", wait="30m")).enqueue("debounced", number)


def store_children_and_budgets(shop: Shop) -> Phases:
    shop.ids["order"] = shop.order.enqueue("job").id
    for number in range(3):
        shop.book.using(limit=Limit("tokens", budget="100/h", cost=40)).enqueue("budget", number)
    yield lambda: shop.is_suspended("order") and len(shop.calls["budget"]) == 2


def store_endings_and_orders_of_customers(shop: Shop) -> Phases:
    shop.ids["parent"] = shop.parent.enqueue().id
    for customer in CUSTOMERS:
        position = {"partition": customer, "ordered_by": f"account-{customer}"}
        shop.ids[customer] = shop.order.using(**position).enqueue(customer).id
        for number in range(2):
            shop.book.using(**position, limit=Limit(customer, 1)).enqueue(customer, number)
    yield lambda: all(map(shop.is_suspended, ("parent", *CUSTOMERS)))
    shop.ids["child"] = next(iter(shop.app.tasks(queue="orphans"))).id
    shop.ids["unreported"] = shop.fail.using(queue="crash", priority=9).enqueue("unreported").id


def store_shares_and_rates(shop: Shop) -> Phases:
    shop.app.store.configure_queues({"shared": QueueConfig(share="time")})
    for number in range(2):
        shop.book.using(queue="shared", partition=Partition("rated", rate="1/h")).enqueue("customer's rate", number)
    yield lambda: shop.calls["customer's rate"]
    for customer in CUSTOMERS:
        shop.book.using(queue="shared", partition=customer).enqueue("shared", customer)


def store_plans(shop: Shop) -> Phases:
    shop.app.store.configure_queues({"planned": QueueConfig(partition_max_running=2, partition_rate="1/h")})
    for customer in ("basic", "premium"):
        for number in range(3):
            shop.book.using(queue="planned", partition=customer).enqueue(customer, number)
    shop.app.partition("planned", "premium").configure(weight=4, rate="2/h")
    yield lambda: shop.calls["basic"] and len(shop.calls["premium"]) == 2


def store_digests_and_due_lines(shop: Shop) -> Phases:
    keyed_ids = [handle.id for handle in start_keyed_jobs(shop)]
    shop.ids |= {f"keyed {number}": task_id for number, task_id in enumerate(keyed_ids)}
    yield lambda: not any(shop.app.store.get(keyed_ids))
    for number in range(3):
        shop.book.using(ordered_by="due", delay=DELAY).enqueue("due line", number)


def start_keyed_jobs(shop: Shop) -> list[Any]:
    """Enqueue tasks and workflows whose keys outlive their records."""
    options, noop = {"key_ttl": "1d", "retention": 0}, shop.noop
    handlers = [noop, noop.using(retry=Retry()), noop.using(retry=Retry(max_attempts=5))]
    tasks = [handler.using(key=f"task {number}", **options).enqueue(number) for number, handler in enumerate(handlers)]
    plain_workflow = shop.app.start(noop.step(1), key="plain", **options)
    return [*tasks, plain_workflow, shop.app.start(handlers[2].step(1), key="policy", tags=["label"], **options)]


def store_settings_and_handler_pauses(shop: Shop) -> Phases:
    shop.app.customer("suspended").pause()
    shop.app.customer("gold").configure(weight=5, max_running=3)
    shop.app.handler("flaky").pause()
    shop.ids["flaky"] = shop.flaky.using(partition="gold").enqueue().id
    yield None
    shop.ids["replaced"] = shop.book.using(key="reminder", replace=True, delay="1d").enqueue("replaced", "old").id


def store_keys_of_customers(shop: Shop) -> Phases:
    shop.ids["customer's key"] = shop.book.using(partition="cask", key="report", key_ttl="1d").enqueue("report", 0).id
    yield None


def store_budgets_of_customers_and_unions(shop: Shop) -> Phases:
    shop.app.store.configure_queues({"budgeted": QueueConfig(partition_budget="60/h")})
    shop.app.customer("rich").configure(budget="120/h")
    for customer in ("poor", "rich"):
        for number in range(3):
            shop.book.using(
                queue="budgeted", partition=customer, limit=Limit("model", budget="1000/h", cost=60)
            ).enqueue(customer, number)
    shop.ids["union"] = shop.settle.using(retention="1d").enqueue(Refunded(1)).id
    yield lambda: shop.calls["poor"] and len(shop.calls["rich"]) == 2
    shop.settle.enqueue(Refunded(2))


def store_monthly_plans_and_credits(shop: Shop) -> Phases:
    customer = shop.app.customer("subscriber", queue="budgeted")
    customer.configure(budget=taskmq.Budget(60, "month", since=datetime.now(UTC) - timedelta(days=1)))
    customer.add_credit(60, key="payment-1")
    for number in range(3):
        shop.meter.using(partition="subscriber").enqueue(number)
    yield lambda: len(shop.calls["metered"]) == 2


FEATURES = {
    "0.1-first": store_tasks,
    "0.1": store_schedules_and_workflows,
    "1.0": store_checkpoints_and_debouncing,
    "1.1": store_children_and_budgets,
    "1.2": store_endings_and_orders_of_customers,
    "1.3": store_shares_and_rates,
    "1.4": store_plans,
    "1.5": store_digests_and_due_lines,
    "1.6": store_settings_and_handler_pauses,
    "2.0": store_keys_of_customers,
    "3.0": store_budgets_of_customers_and_unions,
    "4.0": store_monthly_plans_and_credits,
}


def store_encrypted_task(shop: Shop, url: str) -> None:
    """Suspend a task with each kind of encrypted value, in a separate namespace."""
    with App(url, namespace="encrypted", encryption_keys=[ENCRYPTION_KEY]) as app:
        handle = register_encrypted_tasks(shop, app).enqueue(Card("secret-argument"))
        handle.send("first", Card("secret-message"))
        handle.post("cards", Card("secret-post"))
        with app.worker(name="recorder"):
            wait_until(lambda: (status := handle.status()).waiting_for == ["resume"] and status.state == "RETRYING")
    shop.ids["encrypted"] = handle.id


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"the condition in line {condition.__code__.co_firstlineno} never holds"
        time.sleep(0.02)


def main(url: str, release: str) -> None:
    """Store the features of a release, print the ids of the named tasks, and crash."""
    sys.tracebacklimit = 0  # stored tracebacks would have the paths of this machine
    socket.gethostname = lambda: "recorder"
    shop = Shop(App(url), release, is_recording=True)
    if shop.has("1.1"):
        store_encrypted_task(shop, url)
    features = [store(shop) for first_release, store in FEATURES.items() if shop.has(first_release)]
    conditions = [next(feature) for feature in features]
    with shop.app.worker(name="recorder", queues=QUEUES[:-1], concurrency=1) as worker:
        for condition in filter(None, conditions):
            wait_until(condition)
        assert worker.drain(TIMEOUT)
    for feature in features:
        next(feature, None)
    shop.app.worker(name="crashed", queues=["crash"], concurrency=3).start()
    wait_until(lambda: shop.calls["crash"] and (shop.calls["dead hook"] or not shop.has("1.2")))
    if shop.has("1.2"):  # the process crashes before it has cancelled the child
        shop.app.store.cancel([shop.ids["parent"]])
    print(json.dumps(shop.ids), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
