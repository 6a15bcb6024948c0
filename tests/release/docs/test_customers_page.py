"""Each remedy in the tables of docs/guides/customers.md and its reference shortens the wait of a small customer."""

import sqlite3
import time
from contextlib import closing

import pytest

from taskmq import App, Defer, Limit, QueueConfig, QueueFull, Rate, current
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.sql.networked.session import NetworkedSession
from taskmq.outcome import Defer as Deferred
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.sql.helpers import enqueue_all
from tests.system.simulation.shop import Shop

FLOOD_STORES = ["sqlite", "redis", "postgresql", "mariadb"]


def small_wait(settings, count, seconds, **options):
    """Return the wait of the last of a small customer's three quick tasks, which arrive after a large one's."""
    shop = Shop(**{"share": None} | settings)
    shop.add("large", count, seconds, **options)
    with shop.workers(2):
        time.sleep(1)
        shop.add("small", 3, 0.1, limit=options.get("limit"))
        while len(shop.runs["small"]) < 3:
            time.sleep(1)
        shop.app.partition("default", "large").purge()
    return shop.runs["small"][-1][0] - 1


@pytest.mark.simulated
def test_shared_time_shortens_the_wait_behind_long_tasks():
    assert small_wait({"share": "time"}, 20, 10) < 15 < small_wait({}, 20, 10)


@pytest.mark.simulated
def test_plan_keeps_a_slot_free():
    assert small_wait({"partition_max_running": 1}, 4, 20) < 1 < 8 < small_wait({}, 4, 20)


@pytest.mark.simulated
def test_aging_with_shares_keeps_a_priority_within_its_customer():
    remedy = {"order": "aging", "share": "starts"}
    assert small_wait(remedy, 60, 1, priority=9) < 5 < 20 < small_wait({}, 60, 1, priority=9)


@pytest.mark.simulated
def test_orders_of_a_customer_share_its_turn():
    assert small_wait({}, 60, 1, orders=20) < 5 < 20 < small_wait({}, 60, 1, orders=20, partition=None)


@pytest.mark.simulated
def test_spread_rate_leaves_starts_for_a_new_customer():
    spread_rate, window = Limit("api", rate=Rate(count=60, per=60, burst=1)), Limit("api", rate="60/m")
    assert small_wait({}, 100, 0.01, limit=spread_rate) < 10 < 50 < small_wait({}, 100, 0.01, limit=window)


@pytest.mark.simulated
@pytest.mark.parametrize(("scope", "is_delayed"), [("limit", True), ("partition", False)])
def test_deferred_customer_does_not_pause_the_shared_limit(app, scope, is_delayed):
    @app.task(limit=Limit("api", 5))
    def call() -> None:
        if current().customer == "large":
            raise Defer("1m", **{scope: True})

    with app.worker():
        call.using(partition="large").enqueue()
        time.sleep(1)
        handle = call.using(partition="small").enqueue()
        time.sleep(5)
        assert (handle.state() != "SUCCEEDED") == is_delayed


@pytest.mark.simulated
def test_hook_that_only_enqueues_lets_customers_take_turns(app):
    refunds = []

    @app.task
    def refund() -> None:
        refunds.append(current().customer)
        time.sleep(1)

    app.on("aborted")(lambda task: refund.using(partition=task.partition).enqueue())
    app.enqueue_many(refund.using(partition="large", delay="1d").message() for _ in range(100))
    handle = refund.using(partition="small", delay="1d").enqueue()
    with app.worker(concurrency=1):
        app.partition("default", "large").purge()
        handle.cancel()
        time.sleep(10)
    assert "small" in refunds
    assert len(refunds) <= 12


def test_full_bulk_queue_rejects_no_other_task():
    with App("memory://") as app:
        app.store.configure_queues(dict.fromkeys(["bulk", "default"], QueueConfig(max_queued=10)))
        task = app.ref("job")
        app.enqueue_many(task.using(queue="bulk", partition="large").message() for _ in range(10))
        with pytest.raises(QueueFull):
            task.using(queue="bulk", partition="small").enqueue()
        assert task.using(partition="small").enqueue().state() == "QUEUED"


@pytest.mark.parametrize("flood", ["delays", "retries", "expiry"])
@pytest.mark.parametrize("name", FLOOD_STORES)
def test_flood_in_a_bulk_queue_delays_no_due_task_of_another_queue(name, flood, tmp_path, monkeypatch):
    monkeypatch.setattr(NetworkedSession, "batch", 50)
    clock, task = FakeClock(), App("memory://").ref("job", queue="bulk", partition="large")

    def claim(*queues, limit):
        return store.claim(Claim(queues=queues, limit=limit, worker="w")).deliveries

    with closing(STORES[name](clock, tmp_path)) as store:
        if flood == "retries":
            enqueue_all(store, *(task.message() for _ in range(200)))
            while deliveries := claim("bulk", limit=100):
                store.settle(Settle(items=[Settlement(delivery, Deferred(1_000_000)) for delivery in deliveries]))
        elif flood == "delays":
            enqueue_all(store, *(task.using(delay=1 + number / 1000).message() for number in range(200)))
        else:
            enqueue_all(store, *(task.using(partition=number, expires=1).message() for number in range(200)))
        enqueue_all(store, message := task.using(queue="default", partition="small").message())
        store.settle(Settle(items=[Settlement(*claim("default", limit=1), Deferred(2_000_000))]))
        clock.advance(2)
        assert message.id in [delivery.id for delivery in claim("bulk", "default", limit=3)]


def test_other_tasks_start_between_the_commits_of_a_large_enqueue(tmp_path):
    path = tmp_path / "tasks.db"
    with App(f"sqlite:///{path}?synchronous=off") as app, closing(sqlite3.connect(path)) as connection:
        task = app.ref("job")
        handle = task.using(partition="small").enqueue()
        connection.execute("BEGIN IMMEDIATE")
        app.enqueue_many((task.using(partition="large").message() for _ in range(1000)), connection=connection)
        connection.commit()
        deliveries = app.store.claim(Claim(queues=["default"], limit=2, worker="w")).deliveries
        assert handle.id in [delivery.id for delivery in deliveries]


def test_short_429_does_not_use_up_the_plan():
    app, sent = App("memory://", queues={"default": QueueConfig(partition_rate="100/d")}), []

    @app.task(partition="acme", limit=Limit("sms", 5, rate="9/s"))
    def send(number: int) -> None:
        if is_busy:
            raise Defer(1, limit=True)
        sent.append(number)

    with Sandbox(app) as sandbox:
        app.enqueue_many(send.message(number) for number in range(10))
        for is_busy in (True, False):  # noqa: B007  # the handler reads it
            sandbox.run("2m")
    assert len(sent) == 10
