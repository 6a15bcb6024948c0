"""What the customer and the key pay for each kind of handler (model.md §8). The estimate is 1,500."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pytest

from taskmq import App, Context, Defer, InvalidArgument, Limit, QueueConfig, Retry, TaskState, current
from taskmq._jobs.long_tasks.meter import Meter
from taskmq._jobs.long_tasks.runtime import Runtime
from taskmq._model.cost import RunCost
from taskmq._rules.run_cost import HAS_REPORTED_COST, History, history_in
from taskmq._stores.base import Claim, Settlement
from taskmq._stores.sql.operations.shared_calls import _decode_request, _encode_request
from taskmq._worker.execution.executor import Executor
from taskmq.testing import Sandbox
from tests.support.waiting import until

RETRY = Retry(max_attempts=10, backoff="fixed", base=1)


def five_calls(task: Context) -> None:
    for _ in range(5):
        task.add_cost(1000)


def five_checkpoints(task: Context) -> None:
    for number in range(5):
        task.checkpoint(f"turn-{number}", task.add_cost, 1000)


def cumulative_stream(task: Context) -> None:
    task.checkpoint("stream", lambda: [task.report_cost(1000 * chunk) for chunk in range(1, 6)])


def worst_case_and_then_the_real_cost(task: Context) -> None:
    task.report_cost(9000)
    task.checkpoint("answer", task.report_cost, 700)


def total_after_the_checkpoints(task: Context) -> None:
    task.checkpoint("answer", task.report_cost, 700)
    task.report_cost(900)


def report_after_its_checkpoint_and_nine_failures(task: Context) -> None:
    task.add_cost(task.checkpoint("answer", int, 1200))
    if task.epoch < 10:
        raise ConnectionError


def call_before_any_checkpoint_in_three_attempts(task: Context) -> None:
    task.add_cost(100)
    task.checkpoint("save", int)
    if task.epoch < 3:
        raise ConnectionError


def call_after_a_sleep_in_three_attempts(task: Context) -> None:
    task.sleep("pause", 1)
    task.add_cost(100)
    if task.epoch < 4:
        raise ConnectionError


def pages_in_four_runs(task: Context) -> None:
    task.checkpoint("list", int)
    for page in range(task.cursor("page", default=0), 100):
        task.add_cost(50)
        task.advance("page", page + 1)
        if page % 25 == 24 and page < 99:
            raise Defer(1)


def three_unreported_polls(task: Context) -> None:
    if task.epoch < 3:
        raise Defer(1)


def reported_call_and_free_polls(task: Context) -> None:
    if task.epoch == 1:
        task.add_cost(40_000)
    if task.epoch < 20:
        raise Defer(1)


def unreported_draft_and_an_approval(task: Context) -> None:
    task.checkpoint("draft", int)
    task.sleep("approval", 5)


def mail_and_an_approval_and_a_call(task: Context) -> None:
    task.checkpoint("mail", int)
    task.sleep("approval", 5)
    task.checkpoint("answer", task.add_cost, 1000)


def two_answers_that_cannot_be_parsed(task: Context) -> None:
    errors = [ValueError(), ValueError()]

    def ask() -> None:
        if errors:
            raise errors.pop()
        task.add_cost(1200)

    task.using(retry=RETRY).checkpoint("answer", ask)


def two_rejections_by_the_provider(task: Context) -> None:
    if task.epoch < 3:
        raise Defer(1, limit=True)
    task.add_cost(1200)


def _run(handler: Callable[[Context], None], *, replay: bool = False) -> tuple[TaskState, int, int]:
    """Return the state of the task, and what its customer and its key have paid."""
    queues = {"default": QueueConfig(partition_budget="100000/d")}
    app = App("memory://", queues=queues, limits={"llm": {"budget": "1000000/d"}})
    task = app.task(name="ask", partition="acme", limit=Limit("llm", cost=1500), retry=RETRY)(
        lambda: handler(current())
    )
    with Sandbox(app, replay=replay) as sandbox:
        handle = task.enqueue()
        sandbox.run("1m", raise_errors=False)
        (usage,), key = app.customer("acme", queue="default").info(), app.limit("llm").info()
        assert (usage.reserved, key is None) == (0, False)
        return handle.state(), usage.spent, key.spent if key else 0


@pytest.mark.parametrize(
    ("handler", "customer_pays", "key_pays"),
    [
        (five_calls, 5000, 5000),
        (five_checkpoints, 5000, 5000),
        (cumulative_stream, 5000, 5000),
        (worst_case_and_then_the_real_cost, 700, 700),
        (total_after_the_checkpoints, 900, 900),
        (report_after_its_checkpoint_and_nine_failures, 1200, 12_000),
        (call_before_any_checkpoint_in_three_attempts, 300, 300),
        (call_after_a_sleep_in_three_attempts, 300, 300),
        (pages_in_four_runs, 5000, 5000),
        (three_unreported_polls, 1500, 4500),
        (reported_call_and_free_polls, 40_000, 40_000),
        (unreported_draft_and_an_approval, 1500, 3000),
        (mail_and_an_approval_and_a_call, 1000, 2500),
        (two_answers_that_cannot_be_parsed, 1200, 4200),
        (two_rejections_by_the_provider, 1200, 1200),
    ],
)
def test_handler_is_charged(handler: Callable[[Context], None], customer_pays: int, key_pays: int) -> None:
    assert _run(handler) == (TaskState.SUCCEEDED, customer_pays, key_pays)


@pytest.mark.parametrize(("handler", "pays"), [(five_checkpoints, 5000), (mail_and_an_approval_and_a_call, 1000)])
def test_customer_pays_the_same_with_replay(handler: Callable[[Context], None], pays: int) -> None:
    assert _run(handler, replay=True)[:2] == (TaskState.SUCCEEDED, pays)


@pytest.mark.parametrize("has_report", [True, False], ids=["report", "no report"])
@pytest.mark.parametrize("error", [Defer(5, limit=True), ConnectionError(), None], ids=["429", "outage", "shutdown"])
def test_interruption_after_a_free_checkpoint_does_not_use_up_the_plan(
    error: BaseException | None, has_report: bool
) -> None:
    """The estimate is above the customer's allowance, so paying it would stop the task for the rest of the month."""
    queues = {"default": QueueConfig(partition_budget="1400/month")}
    app = App("memory://", queues=queues, limits={"llm": {"budget": "1000000/d"}})

    def call_model() -> None:
        if current().epoch == 1 and error is not None:
            raise error
        if has_report:
            current().add_cost(300)

    @app.task(partition="acme", limit=Limit("llm", cost=1500))
    def answer() -> int:
        task = current()
        assert task._runtime is not None
        task._runtime.draining = False
        task.checkpoint("documents", int)
        task._runtime.draining = error is None and task.epoch == 1
        task.using(retry=Retry(max_attempts=2, backoff="fixed", base=30)).checkpoint("answer", call_model)
        return task.epoch

    with Sandbox(app, now=datetime(2027, 1, 10, tzinfo=UTC)) as sandbox:
        handle = answer.enqueue()
        sandbox.run("1m")
        (usage,) = app.customer("acme", queue="default").info()
        assert (handle.state(), usage.spent) == (TaskState.SUCCEEDED, 300 if has_report else 1500)
        assert handle.result() == 2


def test_customer_pays_an_unreported_checkpoint_that_was_retried_when_its_wait_begins() -> None:
    errors = [ValueError()]

    def draft() -> None:
        if errors:
            raise errors.pop()

    def handler(task: Context) -> None:
        task.using(retry=RETRY).checkpoint("draft", draft)
        task.receive("approval")

    assert _run(handler)[:2] == (TaskState.RETRYING, 1500)


@pytest.mark.parametrize("first_method", ["report_cost", "add_cost"])
def test_report_that_would_replace_another_checkpoint_s_fails_and_counts(first_method: str) -> None:
    def handler(task: Context) -> None:
        task.checkpoint("first", getattr(task, first_method), 1000)
        with pytest.raises(InvalidArgument, match=r"'second'.*'first'.*add_cost") as raised:
            task.using(retry=RETRY).checkpoint("second", task.report_cost, 300)
        raise raised.value

    assert _run(handler) == (TaskState.FAILED, 1300, 1300)


def test_next_try_of_a_checkpoint_may_replace_its_own_report() -> None:
    errors = [ValueError()]

    def ask() -> None:
        current().report_cost(200 if errors else 500)
        with suppress(IndexError):
            raise errors.pop()

    assert _run(lambda task: task.using(retry=RETRY).checkpoint("answer", ask)) == (TaskState.SUCCEEDED, 500, 500)


def test_interrupted_run_leaves_an_unstored_repeatable_cost_to_the_next_run() -> None:
    with App("memory://") as app:
        app.ref("ask").enqueue()
        (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    meter = Meter(Runtime(lambda: app.store, lambda *_: None), delivery)
    meter.add(100, ["answer"], is_repeatable=False)
    meter.add(70, [], is_repeatable=True)
    assert delivery._cost == RunCost(key_amount=170, customer_amount=100)
    meter.record_stored_repeatable(70)
    assert delivery._cost == RunCost.of(170)


def test_report_that_3_0_has_marked_counts_as_a_cost() -> None:
    assert history_in({HAS_REPORTED_COST: '{"value":true}'}) == History(has_had_cost=True)


@pytest.mark.parametrize(
    ("limit", "problem"),
    [
        (Limit("lml", cost=5), "'lml' has a cost but no budget"),
        (Limit("llm", cost=101), "cost 101 is above"),
        (Limit("llm", budget="1000/d", cost=101), "cost 101 is above"),
        (Limit("user:7", cost=11), "cost 11 is above"),
    ],
)
def test_call_checks_a_cost_against_the_app_s_limits(limit: Limit, problem: str) -> None:
    limits: dict[str, Any] = {"llm": {"budget": "100/d"}, "user:*": {"budget": "10/d"}}
    with App("memory://", limits=limits) as app:
        task = app.ref("ask").using(limit=limit)
        for call in (task.enqueue, lambda: app.start(task.step())):
            with pytest.raises(InvalidArgument, match=problem):
                call()
        app.limit(limit.key).configure(budget="200/d")
        assert task.enqueue().info().limit == limit


def test_task_by_name_fails_if_its_handler_s_key_has_no_number() -> None:
    app = App("memory://", limits={"llm": {"budget": "100/d"}})
    for key in ("llm", "lml"):
        app.task(name=key, limit=Limit(key, cost=5))(lambda: None)
    with Sandbox(app) as sandbox:
        handles = [app.ref(name).enqueue() for name in ("llm", "lml")]
        sandbox.run(raise_errors=False)
        assert [handle.state() for handle in handles] == [TaskState.SUCCEEDED, TaskState.FAILED]


def test_schedule_needs_a_number_for_its_key() -> None:
    with App("memory://", limits={"llm": {"budget": "100/d"}}) as app:
        message, misspelled = (app.ref("ask").using(limit=Limit(key, cost=5)).message() for key in ("llm", "lml"))
        assert app.schedule("nightly", message, every="1d").run().info().limit == Limit("llm", cost=5)
        with pytest.raises(InvalidArgument, match="'lml' has a cost but no budget"):
            app.schedule("other", misspelled, every="1d")


def test_settlement_with_a_cost_can_be_posted_for_another_worker() -> None:
    claim = Claim(queues=["default"], limit=1, worker="w")
    with App("memory://") as app:
        app.task(name="ask", partition="acme")(lambda: five_checkpoints(current())).enqueue()
        (delivery,) = app.store.claim(claim).deliveries
        outcome = Executor(app, asyncio.get_running_loop).run(delivery)
    request = _encode_request([Settlement(delivery, outcome, 0, delivery._cost)], claim)
    assert _decode_request(request or "").items[0].run_cost == RunCost.of(5000)


@pytest.mark.parametrize("route", ["every", "declare"])
def test_worker_rejects_a_declared_schedule_with_a_misspelled_key(route):
    with App("memory://", limits={"llm": {"budget": "100/m"}}) as app:
        ask = app.task(name="ask", limit=Limit("lml", cost=5))(lambda: None)
        if route == "every":
            app.every("1d", name="nightly")(ask)
        else:
            app.declare("nightly", ask.message(), every="1d")
        with pytest.raises(InvalidArgument, match=r"'nightly'.*'lml'"):
            app.worker().start()
        assert app.store.schedules(["nightly"]) == []


def test_declared_schedules_get_their_numbers_from_the_app_or_an_operator():
    limits = {"app": Limit("llm", cost=5), "lowered": Limit("llm", cost=101), "operator": Limit("search", cost=5)}
    with App("memory://", limits={"llm": {"budget": "100/m"}}) as app:
        app.limit("search").configure(budget="100/m")
        for name, limit in limits.items():
            app.every("1d")(app.task(name=name, limit=limit)(lambda: None))
        with app.worker():
            until(lambda: {row.name for row in app.store.schedules(list(limits))} == limits.keys())
