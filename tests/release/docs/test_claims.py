"""Statements in the guides that their examples do not show."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from taskmq import (
    App,
    Dead,
    Debounce,
    Defer,
    IdempotencyConflict,
    InvalidArgument,
    Limit,
    MessageConflict,
    Partition,
    PayloadTooLarge,
    QueueConfig,
    Retry,
    RetryLater,
    TaskFailed,
    TaskNotFound,
    current,
    ended,
    failed,
)
from taskmq.testing import Sandbox

QUEUES = {
    "aging": QueueConfig(order="aging", share=None),
    "held": QueueConfig(on_dead="hold"),
    "open": QueueConfig(on_dead="continue"),
    "api": QueueConfig(rate="100/s"),
}


@pytest.fixture
def app() -> Iterator[App]:
    with App("memory://", queues=QUEUES) as app:
        yield app


@pytest.fixture
def sandbox(app: App) -> Iterator[Sandbox]:
    with Sandbox(app) as sandbox:
        yield sandbox


@pytest.fixture
def calls() -> list:
    return []


@pytest.fixture
def record(app: App, sandbox: Sandbox, calls: list):
    """A handler that records its argument, and fails permanently for "bad"."""

    @app.task(name="record")
    def handler(value: str | int = "") -> None:
        calls.append(value)
        if value == "bad":
            raise Dead("bad")

    return handler


def seconds(app: App) -> float:
    return app.store.now() / 1e6


# ── retries ──


def test_default_retry_policy(app, sandbox, calls) -> None:
    @app.task
    def fail() -> None:
        calls.append(current().task_id)
        raise OSError

    handle = fail.enqueue()
    sandbox.run("1d", raise_errors=False)
    assert (handle.state(), calls) == ("FAILED", [handle.id] * 50)


@pytest.mark.parametrize(
    "retry", [Retry(max_attempts=3, never=(KeyError,)), Retry(max_attempts=3, on=(ConnectionError,))]
)
def test_excluded_exception_is_not_retried(app, sandbox, retry) -> None:
    handle = app.task(name="fail", retry=retry)(lambda: {}["key"]).enqueue()
    sandbox.run("1h", raise_errors=False)
    assert (handle.state(), handle.info().attempt) == ("FAILED", 1)


@pytest.mark.parametrize(("error", "state"), [(Defer, "SUCCEEDED"), (RetryLater, "FAILED")])
def test_only_defer_is_free(app, sandbox, calls, error, state) -> None:
    @app.task
    def poll() -> None:
        calls.append(1)
        if len(calls) < 60:
            raise error("10m")

    handle = poll.enqueue()
    sandbox.run("1d", raise_errors=False)
    assert handle.state() == state


# ── results and enqueueing ──


def test_default_retention(sandbox, record) -> None:
    succeeded, expired = record.using(key="k").enqueue(), record.using(expires="1s", queue="other").enqueue()
    cancelled = record.enqueue()
    cancelled.cancel()
    sandbox.advance("2s")
    unsuccessful = [record.enqueue("bad"), cancelled, expired]
    sandbox.run("23h", raise_errors=False)
    assert record.using(key="k").enqueue().id == succeeded.id
    sandbox.run("2h")
    with pytest.raises(TaskNotFound):
        succeeded.state()
    assert not record.using(key="k").enqueue().duplicate
    sandbox.run("5d")
    assert [handle.state() for handle in unsuccessful] == ["FAILED", "CANCELLED", "EXPIRED"]
    sandbox.run("1d")
    for handle in unsuccessful:
        with pytest.raises(TaskNotFound):
            handle.state()


def test_limits_of_enqueue(record) -> None:
    assert record.using(delay="3650d").enqueue("x" * 255 * 1024).state() == "SCHEDULED"
    with pytest.raises(PayloadTooLarge):
        record.enqueue("x" * 257 * 1024)
    with pytest.raises(InvalidArgument):
        record.using(run_after=datetime.now(UTC).replace(tzinfo=None) + timedelta(1)).enqueue()


def test_deadline_includes_retries(app, sandbox) -> None:
    task = app.task(name="fail", retry=Retry(max_attempts=100, backoff="fixed", base="1m", jitter=False))(lambda: 1 / 0)
    handle = task.using(deadline="150s").enqueue()
    sandbox.run("1h", raise_errors=False)
    assert (handle.state(), handle.info().attempt) == ("EXPIRED", 3)


def test_unannotated_tuple_arrives_as_list(app, sandbox) -> None:
    assert app.task(name="kind")(lambda value: type(value).__name__).enqueue((1, 2)).result() == "list"


# ── keys ──


def test_scope_and_lifetime_of_keys(sandbox, record) -> None:
    keyed = record.using(key=7, key_ttl="10m")
    keyed.enqueue()
    assert not keyed.using(queue="other").enqueue().duplicate
    sandbox.run("599s")
    assert keyed.using(key="7", headers={"a": "b"}, tags=["t"], timeout="1m").enqueue().duplicate
    sandbox.run("2s")
    assert not keyed.enqueue().duplicate


@pytest.mark.parametrize("option", ["priority", "partition", "delay", "expires", "deadline", "retention"])
def test_different_option_is_a_conflict(app, record, option) -> None:
    record.using(key="k").enqueue()
    with pytest.raises(IdempotencyConflict):
        record.using(key="k", **{option: 5}).enqueue()
    assert len(list(app.tasks())) == 1


def test_changed_limit_and_retry_policy_are_a_duplicate(tmp_path) -> None:
    handles = []
    for number, options in ((2, {}), (5, {"headers": {"a": "b"}, "tags": ["t"], "timeout": 9, "key_ttl": "1h"})):
        with App(f"sqlite:///{tmp_path}/tasks.db?synchronous=off") as app:
            task = app.task(name="call", retry=Retry(max_attempts=number, base=number))(lambda: None)
            handles.append(task.using(key="k", limit=Limit("api", number), **options).enqueue())
            assert (handles[-1].id, handles[-1].info().max_attempts) == (handles[0].id, 2)


@pytest.mark.parametrize(("max_wait", "expected"), [(None, [19]), ("1m", [14, 19])])
def test_debounced_calls_that_keep_arriving(sandbox, record, calls, max_wait, expected) -> None:
    for version in range(20):
        record.using(debounce=Debounce("user", wait="5s", max_wait=max_wait)).enqueue(version)
        sandbox.run("4.1s")
    sandbox.run("1m")
    assert calls == expected


# ── order and limits ──


@pytest.mark.parametrize(("waited", "first"), [("269s", "new"), ("271s", "old")])
def test_aging(sandbox, record, calls, waited, first) -> None:
    record.using(queue="aging").enqueue("old")
    sandbox.advance(waited)
    record.using(queue="aging", priority=9).enqueue("new")
    sandbox.run()
    assert calls[0] == first


def test_partition_weight(sandbox, record, calls) -> None:
    for _ in range(30):
        record.using(partition=Partition("heavy", weight=2)).enqueue("heavy")
        record.using(partition="light").enqueue("light")
    sandbox.run()
    assert calls[:30].count("heavy") == 20


def test_exceptions_to_enqueue_order(sandbox, record, calls) -> None:
    ordered = record.using(ordered_by=7)
    ordered.using(delay="1m").enqueue("delayed")
    ordered.enqueue("plain")
    ordered.using(priority=1).enqueue("urgent")
    sandbox.run("2m")
    assert calls == ["urgent", "plain", "delayed"]


@pytest.mark.parametrize(("queue", "expected"), [("default", ["bad"]), ("held", ["bad"]), ("open", ["bad", "next"])])
def test_failure_in_ordered_partition(sandbox, record, calls, queue, expected) -> None:
    for value in ("bad", "next"):
        record.using(queue=queue, ordered_by=7).enqueue(value)
    sandbox.run("1h", raise_errors=False)
    assert calls == expected


@pytest.mark.parametrize(("options", "period"), [({"limit": Limit("api", rate="100/m")}, 60), ({"queue": "api"}, 1)])
def test_rate_holds_in_every_window(app, sandbox, calls, options, period) -> None:
    task = app.task(name="call")(lambda: calls.append(seconds(app))).using(**options)
    app.enqueue_many(task.message() for _ in range(600))
    sandbox.run(8 * period)
    assert min(following - earlier for earlier, following in zip(calls, calls[100:], strict=False)) >= period
    assert 500 * period / (calls[500] - calls[0]) >= 98


# ── workflows, schedules, hooks, batches and long tasks ──


@pytest.mark.parametrize(("value", "expected"), [("good", {"good", "final"}), ("bad", {"bad", "refund", "final"})])
def test_conditional_steps(app, sandbox, record, calls, value, expected) -> None:
    step = record.step(value)
    app.start(step, record.using(after=failed(step)).step("refund"), record.using(after=ended(step)).step("final"))
    sandbox.run("1h", raise_errors=False)
    assert set(calls) == expected


def test_workflow_retry(app, sandbox, record, calls) -> None:
    @app.task
    def flaky() -> None:
        calls.append("flaky")
        if calls.count("flaky") == 1:
            raise Dead("not yet")

    handle = app.start(record.using(after=flaky.using(after=record.step("first")).step()).step("last"))
    sandbox.run("1h", raise_errors=False)
    with pytest.raises(TaskFailed):
        handle.result()
    handle.retry()
    sandbox.run("1h")
    assert (handle.state(), calls) == ("SUCCEEDED", ["first", "flaky", "flaky", "last"])


@pytest.mark.parametrize(("misfire", "runs"), [("once", 1), ("all", 5)])
def test_missed_runs(app, sandbox, record, calls, misfire, runs) -> None:
    app.schedule("hourly", record.message(), every="1h", misfire=misfire, overlap="allow")
    sandbox.advance("5h")
    sandbox.run()
    assert len(calls) == runs


def test_schedule_continues_after_failure(app, sandbox, record, calls) -> None:
    app.schedule("hourly", record.message("bad"), every="1h")
    sandbox.run("3h", raise_errors=False)
    assert calls == ["bad"] * 3


@pytest.mark.parametrize("event", ["before_enqueue", "before_run", "after_run"])
def test_failing_hook(app, sandbox, record, caplog, event) -> None:
    app.on(event)(lambda *_: 1 / 0)
    handle = record.enqueue()
    sandbox.run()
    assert handle.state() == "SUCCEEDED"
    assert "ZeroDivisionError" in caplog.text


def test_failing_batch_is_split(app, sandbox, calls) -> None:
    @app.batch(size=500, retry=Retry(max_attempts=3, base="1h", jitter=False))
    def index(items: list[int]) -> None:
        calls.append(len(items))
        if 333 in items:
            raise ValueError

    handles = app.enqueue_many(index.message(item) for item in range(500))
    sandbox.run(raise_errors=False)
    assert [n for n, handle in enumerate(handles) if handle.state() != "SUCCEEDED"] == [333]
    assert {handle.info().attempt for handle in handles} == {1}
    assert len(calls) - 1 == pytest.approx(18, abs=2)


def test_suspended_task(app, sandbox, record, calls) -> None:
    @app.task(retry=Retry(max_attempts=1))
    def wait() -> None:
        current().sleep("pause", "1d")
        calls.append(current().receive("answer"))

    handle = wait.using(ordered_by=7).enqueue()
    record.using(ordered_by=7).enqueue("next")
    handle.send("answer", "yes")
    handle.send("answer", "yes")
    with pytest.raises(MessageConflict):
        handle.send("answer", "no")
    sandbox.run("25h")
    assert calls == ["yes", "next"]
