"""Fixed periods and credits as programs and operators use them (model.md §6)."""

import asyncio
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from taskmq import App, Budget, ConfigError, InvalidArgument, Limit, QueueConfig, Retry, TaskState, current
from taskmq._operate.move.run import Move
from taskmq._stores.base import WorkerInfo
from taskmq._stores.values.releases import ANY_RELEASE, PLANS_RELEASE
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.support.servers import redis_server

ANCHOR = datetime(2024, 1, 31, 9, 30, tzinfo=UTC)


def _service(budget):
    app = App("memory://", queues={"default": QueueConfig(partition_budget=budget)})
    return app, app.task(name="ask", partition="acme")(lambda tokens: current().add_cost(tokens))


def _app_on(name, folder):
    folder.mkdir(exist_ok=True)
    app = App("memory://")
    app._store = STORES[name](FakeClock(), folder)
    return closing(app)


def test_sandbox_crosses_the_end_of_a_month():
    app, ask = _service(Budget(1000, "month", since=ANCHOR))
    with Sandbox(app, now=datetime(2025, 2, 27, tzinfo=UTC)) as sandbox:
        _, waiting = ask.enqueue(1200), ask.enqueue(300)
        assert sandbox.run() == 1
        explanation = app.why(waiting.id)
        assert "its period ends at 2025-02-28T09:30:00" in explanation
        assert f"--since {ANCHOR.isoformat()} --budget" in explanation
        assert (sandbox.run("33h"), sandbox.run("1h")) == (0, 1)
        (usage,) = app.customer("acme", queue="default").info()
        assert (usage.remaining, usage.resets_at) == (700, datetime(2025, 3, 31, 9, 30, tzinfo=UTC))


def test_deadline_in_a_sandbox_of_the_past_leaves_time_for_a_retry():
    app = App("memory://")
    task = app.task(name="flaky", retry=Retry(base=1))(lambda: 1 / (current().attempt - 1))
    with Sandbox(app, now=ANCHOR) as sandbox:
        handle = task.using(deadline="1h").enqueue()
        sandbox.run("1m", raise_errors=False)
        assert handle.state() is TaskState.SUCCEEDED


def test_new_customer_has_an_entry_only_in_a_named_queue():
    app, _ = _service("2000/month")
    with Sandbox(app, now=ANCHOR):
        (usage,) = app.customer("acme", queue="default").info()
        assert (usage.spent, usage.remaining, usage.resets_at) == (0, 2000, datetime(2024, 2, 1, tzinfo=UTC))
        assert app.customer("acme").info() == []
        app.customer("acme").configure(budget="5/d")
        assert [usage.remaining for usage in app.customer("acme", queue="later").info()] == [5]


def test_since_keeps_its_offset_and_survives_its_text():
    budget = Budget(5, "month", since=datetime(2027, 1, 31, 23, tzinfo=ZoneInfo("America/New_York")))
    assert budget.since.tzinfo == timezone(timedelta(hours=-5))
    assert QueueConfig(partition_budget=str(budget)).partition_budget == budget
    assert budget != Budget(5, "month", since=budget.since.astimezone(UTC))


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda app: Budget(5, "month", since=ANCHOR.replace(tzinfo=None)), "2024.*time zone"),
        (lambda app: Budget(5, "month", since=ANCHOR.date()), "2024.*time zone"),
        (lambda app: Limit("llm", budget="5/month"), "5/month.*sliding window"),
        (lambda app: Limit("llm", budget=Budget(5, 60, ANCHOR)), "sliding window"),
        (lambda app: Sandbox(app, now=ANCHOR.replace(tzinfo=None)), "2024.*time zone"),
        (lambda app: app.customer("acme").add_credit(5, key="payment"), "queue="),
        (lambda app: app.customer("acme", queue="q").add_credit(1.5, key="payment"), "credit.*1.5"),
        (lambda app: app.customer("acme", queue="q").add_credit(5, key=""), "credit key"),
        (lambda app: app.customer("acme", queue="q").add_credit(5, key=None), "credit key"),
    ],
)
def test_bad_input_is_rejected(call, problem):
    with App("memory://") as app:
        with pytest.raises(InvalidArgument, match=problem):
            call(app)
        assert app.store.oldest_writer() == ANY_RELEASE


@pytest.mark.parametrize("name", IMPLEMENTATIONS)
def test_move_takes_a_credit_along_once_and_erasing_deletes_it(name, tmp_path):
    with _app_on(name, tmp_path / f"{tmp_path.name}-old") as old, _app_on(name, tmp_path) as new:
        old.queue("default").configure(partition_budget=Budget(1000, "month", since=ANCHOR))
        asyncio.run(old.customer("acme", queue="default").aadd_credit(5000, key="payment"))
        for _ in range(2):
            Move(old.store, new.store).run()
        customers = [app.customer("acme", queue="default") for app in (old, new)]
        for customer in customers:
            customer.add_credit(5000, key="payment")
        assert [customer.info()[0].remaining for customer in customers] == [1000, 6000]
        assert new.store.oldest_writer() == PLANS_RELEASE
        new.customer("acme").erase()
        assert (customers[1].info()[0].credit, new.store.customers_with_usage("default")) == (0, [])


def test_only_fixed_periods_and_credits_need_all_workers_upgraded():
    details = {"host": "h", "pid": 1, "queues": ["default"], "pool": "solo", "concurrency": 1, "started_at": 0}
    old_worker = WorkerInfo(id="old", version="3.0.0", **details)
    with App("memory://") as app:
        customer, queue = app.customer("acme", queue="default"), app.queue("default")
        app.store.heartbeat(old_worker, 60_000_000)
        queue.configure(partition_budget="1000/d")
        customer.configure(budget="5/d")
        for call in (
            lambda: customer.add_credit(5, key="payment"),
            lambda: customer.configure(budget="5/month"),
            lambda: queue.configure(partition_budget=Budget(5, 60, ANCHOR)),
        ):
            with pytest.raises(ConfigError, match=r"worker old on h runs taskmq 3\.0\.0"):
                call()
        assert app.store.oldest_writer() == ANY_RELEASE
        app.store.forget("old")
        customer.configure(budget="5/month")
        app.store.heartbeat(old_worker, 60_000_000)
        assert [finding.level for finding in app.doctor() if "need 4.0" in finding.text] == ["error"]


@pytest.mark.parametrize("name", ["sqlite", "redis"])
def test_process_older_than_the_record_does_not_start(name, tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db" if name == "sqlite" else redis_server().url(f"{tmp_path.name}:")
    with App(url, queues={"default": QueueConfig(partition_budget="5/month")}) as app:
        assert app.store.oldest_writer() == PLANS_RELEASE
    with App(url) as app:
        app.ref("ask").enqueue()
        app.store.raise_oldest_writer(501)
    for start in (lambda app: app.ref("ask").enqueue(), lambda app: app.worker().start()):
        app = App(url)
        app.task(name="ask")(lambda: None)
        with closing(app), pytest.raises(ConfigError, match=r"upgrade this process to taskmq 5\.1"):
            start(app)


def test_credit_for_an_unknown_queue_is_rejected_and_stores_nothing():
    app, _ = _service("1000/month")
    with app:
        with pytest.raises(InvalidArgument, match=r"'defualt' does not exist.*did you mean 'default'"):
            app.customer("acme", queue="defualt").add_credit(500, key="payment")
        assert "defualt" not in app.store.queue_names()
        app.customer("acme", queue="default").add_credit(500, key="payment")
        assert app.customer("acme", queue="default").info()[0].credit == 500


@pytest.mark.parametrize("source", ["settings", "handler", "task", "plan"])
def test_credit_can_precede_the_first_worker(source):
    with App("memory://", queues={"models": QueueConfig()} if source == "settings" else {}) as app:
        customer = app.customer("acme", queue="models")
        if source == "handler":
            app.task(name="ask", queue="models")(lambda: None)
        elif source == "task":
            app.ref("ask", queue="models").enqueue()
        elif source == "plan":
            customer.configure(budget="1000/month")
        customer.add_credit(500, key="payment")
        assert customer.info()[0].credit == 500
