"""Budgets, reported costs and paused limit keys, as applications use them."""

import importlib
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskmq import App, Budget, Defer, InvalidArgument, Limit, Rate, TaskState, current
from taskmq._jobs.schedules import scheduler
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.facts import BROKER_WITH_STATE
from taskmq.metrics import as_text, of_store
from taskmq.outcome import Ack
from taskmq.testing import Sandbox
from tests.support.waiting import until
from tests.unit.worker import budget_handlers

pytestmark = pytest.mark.simulated


@pytest.mark.parametrize("pool", ["solo", "threads", "asyncio", "processes"])
def test_every_pool_reports_costs_and_pauses_keys(pool: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BUDGET_TEST_URL", f"sqlite:///{tmp_path}/tasks.db")
    handlers = importlib.reload(budget_handlers)
    with handlers.app as app, app.worker(pool=pool, concurrency=1):
        handles = [handlers.ask.enqueue(5), handlers.ask_async.enqueue(7), handlers.ask.enqueue(11)]
        for handle in handles:
            handle.result(timeout=60)
        assert app.limit("llm").info().spent == 23

        handlers.rejected.enqueue()
        until(lambda: (info := app.limit("api").info()) and info.paused_until, timeout=60)
        assert "is paused until" in str(app.why(handlers.rejected.enqueue().id))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"budget": "100/m", "cost": -1}, "cost"),
        ({"budget": "100/m", "cost": 1.5}, "cost"),
        ({"budget": "100/m", "cost": True}, "cost"),
        ({"cost": -1}, "cost"),
        ({"budget": "100/month"}, "partition_budget"),
        ({"budget": "0/m"}, "budget"),
        ({"budget": "100/week"}, "60000/m"),
        ({"budget": 100}, "60000/m"),
        ({"budget": Rate(count=5, burst=2)}, "60000/m"),
    ],
)
def test_bad_budget_is_rejected(options: dict[str, object], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        Limit("llm", **options)


def test_largest_limit_is_stored_exactly(tmp_path: Path) -> None:
    rate = Rate(count=1_000_000, per=86_400, burst=1_000_000)
    limit = Limit("k" * 470, 1_000_000, rate, Budget(2_000_000_000, 86_400), 2_000_000_000)
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        assert app.ref("ask").using(limit=limit).enqueue().info().limit == limit


def test_store_without_budgets_rejects_them_at_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App("memory://")
    monkeypatch.setattr(app.store, "facts", BROKER_WITH_STATE)
    with pytest.raises(InvalidArgument, match="does not support Limit"):
        app.ref("ask").using(limit=Limit("llm", budget="1/s")).enqueue()


def test_store_without_pauses_defers_only_the_task(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App("memory://")
    monkeypatch.setattr(app.store, "facts", BROKER_WITH_STATE)

    @app.task(limit=Limit("api", 1))
    def call(is_throttled: bool) -> None:
        if is_throttled:
            raise Defer("1h", limit=True)

    with app.worker():
        throttled = call.enqueue(True)
        call.enqueue(False).result(timeout=60)
        assert (throttled.state(), throttled.info().attempt) == (TaskState.RETRYING, 0)


def test_eager_app_ignores_budgets_and_checks_reported_costs() -> None:
    app = App("memory://", eager=True)

    @app.task(limit=Limit("llm", budget="10/h", cost=10))
    def ask(cost: int) -> int:
        current().report_cost(cost)
        return cost

    assert [ask.enqueue(cost).result() for cost in (10, 10)] == [10, 10]
    with pytest.raises(InvalidArgument, match="the cost -1 is negative"):
        ask.apply(-1)


@pytest.mark.parametrize("pool", ["processes"])
def test_cost_of_a_killed_child_counts(pool: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BUDGET_TEST_URL", f"sqlite:///{tmp_path}/tasks.db")
    handlers = importlib.reload(budget_handlers)
    with handlers.app as app, app.worker(pool=pool, concurrency=1):
        handle = handlers.ask_and_die.enqueue(90)
        until(lambda: handle.state() is TaskState.FAILED, "the crash is not recorded", 60)
        assert app.limit("llm").info().spent == 90


@pytest.mark.parametrize(("cost", "spent"), [(1.5, 2), (None, 30), ("7", 30), (float("nan"), 30)])
def test_odd_cost_does_not_repeat_the_call(cost: object, spent: int, caplog: pytest.LogCaptureFixture) -> None:
    app = App("memory://")
    ask = app.task(name="ask", limit=Limit("llm", budget="100/h", cost=30))(lambda: current().report_cost(cost))
    with Sandbox(app) as sandbox:
        handle = ask.enqueue()
        sandbox.run("1s")
        assert (handle.state(), app.limit("llm").info().spent) == (TaskState.SUCCEEDED, spent)
    assert ("is ignored" in caplog.text) == (spent == 30)


def test_workflow_pays_only_when_a_handler_runs() -> None:
    app = App("memory://")

    @app.task(limit=lambda cost: Limit("llm", budget="100/h", cost=cost))
    def ask(cost: int) -> int:
        current().report_cost(cost - 1)
        return cost

    @app.task(limit=Limit("llm", budget="100/h", cost=20))
    def plan() -> object:
        return [ask.step(10), ask.step(30)]

    with Sandbox(app) as sandbox:
        handle = plan.enqueue()
        sandbox.run("1s")
        assert handle.result() == [10, 30]
        assert app.limit("llm").info().spent == 20 + 9 + 29


def test_schedule_keeps_its_budget() -> None:
    app, limit = App("memory://"), Limit("llm", 2, budget="100/h", cost=30)
    schedule = app.schedule("nightly", app.ref("ask").using(limit=limit).message(), cron="0 3 * * *")
    assert schedule.run().info().limit == limit
    (row,) = app.store.schedules()
    row_of_3_0 = replace(row, versions=row.versions.replace('"limit":{"key":', '"limit":{"budget_key":'))
    assert row_of_3_0 != row
    assert scheduler.read(row_of_3_0).schedule == scheduler.read(row).schedule


def test_long_task_pays_for_each_wake_up() -> None:
    app = App("memory://")

    @app.task(limit=Limit("llm", budget="100/h", cost=30))
    def agent() -> None:
        current().report_cost(4)
        current().sleep("pause", "5m")

    with Sandbox(app) as sandbox:
        handle = agent.enqueue()
        sandbox.run("6m")
        assert handle.state() is TaskState.SUCCEEDED
        assert app.limit("llm").info().spent == 8


def test_batch_handler_pays_the_estimates_and_can_pause_its_key() -> None:
    app, batches = App("memory://"), []

    @app.batch(size=10, limit=Limit("llm", budget="100/m", cost=30))
    def embed(texts: list[str]) -> None:
        batches.append(texts)
        with pytest.raises(InvalidArgument, match="batch handler cannot report"):
            current().report_cost(1)
        if len(batches) == 1:
            raise Defer("10m", limit=True)

    with Sandbox(app) as sandbox:
        handles = app.enqueue_many(embed.message(text) for text in "abcd")
        sandbox.run("9m")
        assert batches == [["a", "b", "c"]]
        sandbox.run("5m")
        assert [handle.state() for handle in handles] == [TaskState.SUCCEEDED] * 4


def test_backlog_is_closed_once_another_queue_has_taken_its_slot() -> None:
    with App("memory://") as app:
        first, second = (app.ref("ask", queue=queue).using(limit=Limit("llm", 1)) for queue in ("first", "second"))
        first.enqueue()
        claim = Claim(queues=["first"], limit=1, worker="w")
        (delivery,) = app.store.claim(claim).deliveries
        second.enqueue()
        app.store.settle(Settle(items=[Settlement(delivery, Ack(), 1)]))
        assert [backlog.is_open for backlog in app.limits()[0].backlogs] == [True]
        first.enqueue()
        assert app.store.claim(claim).deliveries
        assert [backlog.is_open for backlog in app.limits()[0].backlogs] == [False]


def test_metrics_show_the_wait_and_the_demand_of_a_limited_backlog() -> None:
    app = App("memory://")

    @app.task(limit=Limit("llm", budget="10/m", cost=10))
    def ask() -> None: ...

    def value(name: str) -> float:
        store = app.store
        _, text = as_text(of_store(store.stats(), [], [], store.now(), app.limits()))
        return next(float(line.split()[-1]) for line in text.decode().splitlines() if line.startswith(name))

    with Sandbox(app) as sandbox:
        app.enqueue_many(ask.message() for _ in range(50))
        assert value("taskmq_queue_demand") == 50
        sandbox.run("30s")
        assert (value("taskmq_queue_oldest_seconds"), value("taskmq_queue_demand")) == (30, 0)
        sandbox.advance(60)
        assert (value("taskmq_queue_oldest_seconds"), value("taskmq_queue_demand")) == (90, 1)
        app.queue("default").pause()
        assert value("taskmq_queue_demand") == 0
