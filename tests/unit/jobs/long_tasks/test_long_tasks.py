"""Checkpoints, cursors, sleeps and messages as a handler sees them, with simulated time."""

import asyncio
import contextlib
import operator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from typing import Any

import pytest

from taskmq import (
    App,
    Context,
    InvalidArgument,
    LeaseLost,
    MessageConflict,
    PayloadTooLarge,
    Retry,
    TaskFailed,
    TaskFinished,
    TaskMQError,
    TaskNotFound,
    TaskState,
    current,
)
from taskmq._jobs.long_tasks import journal
from taskmq._model.ids import new_id
from taskmq._stores.base import Claim
from taskmq._stores.facts import BROKER
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq.errors import ConfigError, OutcomeUnknown, TransportUnavailable
from taskmq.testing import Sandbox, running
from taskmq.testing.sandbox_store import SandboxStore


@dataclass
class Payment:
    amount: Decimal
    day: date


def charge(order: int) -> Payment:
    return Payment(Decimal(order), date(2027, 1, 2))


@pytest.mark.simulated
def test_attempt_does_not_wait_for_a_checkpoint_that_has_raised(app: App) -> None:
    @app.task(retry=Retry(max_attempts=1))
    def divide() -> float:
        return current().checkpoint("quotient", operator.truediv, 1, 0)

    with app.worker(), pytest.raises(TaskFailed, match="ZeroDivisionError"):
        divide.enqueue().result(timeout=1)


def test_order_is_charged_once_sleeps_and_waits_for_approval(app: App) -> None:
    steps: list[str] = []

    @app.task(retry=Retry(max_attempts=1))
    def fulfil(order: int) -> str:
        task = current()
        task.checkpoint("charge", steps.append, "charge")
        task.sleep("cool-off", "30m")
        steps.append(f"awake in attempt {task.attempt}")
        return str(task.receive("approval", timeout="3d"))

    with Sandbox(app) as tasks:
        handle = fulfil.enqueue(7)
        tasks.run("29m")
        assert steps == ["charge"]
        tasks.run("1d")
        assert [(checkpoint.name, checkpoint.kind, checkpoint.waiting) for checkpoint in handle.checkpoints()] == [
            ("charge", "checkpoint", False),
            ("cool-off", "sleep", False),
            ("approval", "receive", True),
        ]
        handle.send("approval", "yes")
        assert handle.result() == "yes"
        assert steps == ["charge", "awake in attempt 1", "awake in attempt 1"]
        assert (handle.checkpoints()[-1].kind, handle.checkpoints()[-1].value) == ("message", "yes")


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (partial(charge, 7), Payment(Decimal(7), date(2027, 1, 2))),
        (partial(Payment, Decimal(7), date(2027, 1, 2)), Payment(Decimal(7), date(2027, 1, 2))),
        (lambda: (1, charge(7)), [1, {"amount": "7", "day": "2027-01-02"}]),
        (lambda: None, None),
    ],
    ids=["annotated", "class", "unannotated", "none"],
)
def test_checkpoint_has_the_same_type_in_every_run(app: App, function: Any, expected: Any) -> None:
    seen = []

    @app.task
    def handler() -> None:
        seen.append(current().checkpoint("value", function))
        current().sleep("pause", 1)

    with Sandbox(app) as tasks:
        handler.enqueue()
        tasks.run(1)
    assert seen == [expected, expected]


def test_wake_up_time_and_timeout_are_fixed_by_the_first_call(app: App) -> None:
    durations = iter(["1h", "9h", "9h", "9h"])

    @app.task
    def handler() -> str:
        duration = next(durations)
        current().sleep("pause", duration)
        try:
            return str(current().receive("approval", timeout=duration))
        except TimeoutError:
            current().sleep("after", "1m")
            return "timed out"

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("10h")
        with pytest.raises(MessageConflict, match="too late"):
            handle.send("approval", True)
        tasks.run("1m")
        assert handle.result() == "timed out"


def test_finished_sleeps_do_not_call_the_store(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[int] = []

    @app.task
    def poll() -> None:
        for number in range(50):
            current().sleep(f"pause-{number}", "1m")

    with Sandbox(app) as tasks:

        def counted(_: object, call: Any) -> Any:
            calls.append(call == app.store.now)
            return call()

        monkeypatch.setattr(journal.Journal, "retrying", counted)
        handle = poll.enqueue()
        tasks.run("50m")
        assert (handle.state(), sum(calls)) == (TaskState.SUCCEEDED, 50)


def test_message_may_arrive_before_or_during_the_attempt(app: App) -> None:
    @app.task
    def handler() -> list[Any]:
        task = current()
        task.checkpoint("load", int)
        app.handle(task.task_id).send("during", charge(2))
        return [task.receive("before"), task.receive("during", type=Payment) == charge(2)]

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        handle.send("before", {"a": 1})
        assert tasks.run() == 1
        assert handle.result() == [{"a": 1}, True]


def test_first_message_wins_and_a_finished_task_takes_none(app: App) -> None:
    @app.task
    def handler() -> Any:
        return current().receive("m")

    with Sandbox(app):
        handle = handler.enqueue()
        handle.send("m", {"a": 1, "b": 2})
        handle.send("m", {"b": 2, "a": 1})
        with pytest.raises(MessageConflict, match="another value"):
            handle.send("m", {"a": True, "b": 2})
        assert handle.result() == {"a": 1, "b": 2}
        handle.send("m", {"a": 1, "b": 2})
        with pytest.raises(TaskFinished, match="has finished"):
            handle.send("other", 1)
        with pytest.raises(TaskNotFound):
            app.handle(new_id()).send("m", 1)


def test_cursor_is_stored_when_an_attempt_fails(app: App) -> None:
    written: list[date] = []

    @app.task
    def export() -> None:
        task = current()
        for day in range(task.cursor("rows", default=date(2027, 1, 1)).day + 1, 7):
            if day == 4 and task.attempt == 1:
                raise OSError("disk")
            written.append(date(2027, 1, day))
            task.advance("rows", written[-1])

    with Sandbox(app) as tasks:
        handle = export.enqueue()
        tasks.run("1m", raise_errors=False)
        assert [day.day for day in written] == [2, 3, 4, 5, 6]
        assert [(checkpoint.kind, checkpoint.value) for checkpoint in handle.checkpoints()] == [
            ("cursor", "2027-01-06")
        ]


@pytest.mark.parametrize(("start_over", "charges"), [(False, 1), (True, 2)])
def test_replay_resumes_unless_it_starts_over(app: App, start_over: bool, charges: int) -> None:
    calls: list[int] = []

    @app.task(retry=Retry(max_attempts=1))
    def handler() -> None:
        current().checkpoint("charge", calls.append, 1)
        if current().epoch == 1:
            raise OSError("down")

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run(raise_errors=False)
        assert handle.retry(start_over=start_over)
        handle.result()
        assert not handle.retry(start_over=True)
        assert (len(calls), len(handle.checkpoints())) == (charges, 1)


def test_caught_suspension_still_suspends_and_runs_no_further_step(app: App) -> None:
    shipped: list[int] = []

    @app.task
    def handler() -> None:
        with contextlib.suppress(BaseException):
            current().receive("approval")
        with contextlib.suppress(BaseException):
            current().checkpoint("ship", shipped.append, 1)

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1d")
        assert (shipped, handle.state().terminal) == ([], False)
        handle.send("approval")
        tasks.run()
        assert (shipped, handle.state()) == ([1], TaskState.SUCCEEDED)


def test_coroutine_is_suspended_inside_a_task_group(app: App) -> None:
    async def fetch(number: int) -> Payment:
        return charge(number)

    @app.task(retry=Retry(max_attempts=1))
    async def handler() -> list[Any]:
        task = current()
        paid = await asyncio.gather(task.acheckpoint("a", fetch, 1), task.acheckpoint("b", charge, 2))
        await task.aadvance("runs", await task.acursor("runs", 0) + 1)
        async with asyncio.TaskGroup() as group:
            group.create_task(task.asleep("pause", "1h"))
        return [paid == [charge(1), charge(2)], await task.areceive("m"), await task.acursor("runs")]

    async def main() -> Any:
        with Sandbox(app) as tasks:
            handle = await handler.aenqueue()
            await tasks.arun("2h")
            await handle.asend("m", 5)
            return await handle.aresult()

    assert asyncio.run(main()) == [True, 5, 3]


def test_blocking_call_in_a_coroutine_names_the_async_variant(app: App) -> None:
    @app.task
    async def handler() -> None:
        current().sleep("pause", 1)

    with Sandbox(app) as tasks:
        handler.enqueue()
        with pytest.raises(TaskMQError, match=r"await task\.asleep"):
            tasks.run()


async def _coroutine() -> None: ...


BAD_CALLS: list[tuple[Any, type[Exception], str]] = [
    (lambda task: task.checkpoint("first", int), InvalidArgument, r'used twice.*f"page-\{n\}"'),
    (lambda task: [task.sleep("s", 0), task.sleep("s", 0)], InvalidArgument, "used twice"),
    (lambda task: task.checkpoint("", int), InvalidArgument, "0 bytes long"),
    (lambda task: task.checkpoint(7, int), InvalidArgument, "not a string"),
    (lambda task: task.checkpoint("x" * 201, int), InvalidArgument, "1 to 200"),
    (lambda task: task.checkpoint("a", charge(1)), InvalidArgument, "needs a function"),
    (lambda task: task.checkpoint("a", _coroutine), InvalidArgument, "acheckpoint"),
    (lambda task: task.checkpoint("a", object), InvalidArgument, "cannot be stored as JSON"),
    (lambda task: task.checkpoint("a", float, "nan"), InvalidArgument, "cannot be stored as JSON"),
    (lambda task: task.checkpoint("a", str, "x" * 300_000), PayloadTooLarge, "262,144"),
    (lambda task: task.advance("a", object()), InvalidArgument, "cursor 'a' cannot be stored"),
    (lambda task: task.sleep("a", "soon"), InvalidArgument, "sleep 'a'"),
    (lambda task: task.receive("a", timeout="soon"), InvalidArgument, "timeout of receive 'a'"),
    (lambda task: task.receive("text", type=int), InvalidArgument, "does not match its type"),
    (lambda task: task.complete(result=object()), InvalidArgument, "cannot be sent as JSON"),
]


@pytest.mark.parametrize(("call", "error", "message"), BAD_CALLS)
def test_bad_call_is_rejected_and_keeps_earlier_checkpoints(
    app: App, call: Any, error: type[Exception], message: str
) -> None:
    @app.task
    def handler() -> None:
        current().checkpoint("first", int, "1")
        call(current())

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        handle.send("text", "words")
        with pytest.raises(error, match=message):
            tasks.run()
        assert [checkpoint.value for checkpoint in handle.checkpoints() if checkpoint.kind == "checkpoint"] == [1]


@pytest.mark.parametrize(
    ("limit", "value", "message"), [("MAX_CHECKPOINTS", 3, "maximum of 3"), ("MAX_TOTAL_BYTES", 190, "limit is 190")]
)
def test_limits_count_the_checkpoints_of_earlier_runs(
    app: App, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, message: str
) -> None:
    monkeypatch.setattr(journal, limit, value)

    @app.task
    def handler() -> None:
        for page in range(5):
            current().checkpoint(f"page-{page}", int, page)

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        for _ in range(2):
            with pytest.raises(InvalidArgument, match=message):
                tasks.run("1m")
            assert handle.retry()
        assert [checkpoint.value for checkpoint in handle.checkpoints()] == [0, 1, 2]


def test_name_of_a_failed_checkpoint_can_be_used_again(app: App) -> None:
    @app.task
    def handler() -> int:
        with contextlib.suppress(ValueError):
            current().checkpoint("parse", int, "x")
        return current().checkpoint("parse", int, "3")

    assert handler.apply() == 3


def test_checkpoint_after_the_attempt_is_rejected(app: App) -> None:
    contexts: list[Context] = []

    @app.task
    def handler() -> None:
        contexts.append(current())
        current().checkpoint("a", int)

    handler.apply()
    with pytest.raises(TaskMQError, match="has ended"):
        contexts[0].checkpoint("b", int)


def test_worker_that_lost_the_task_stores_nothing_and_calls_no_failure_hook(app: App) -> None:
    errors: list[object] = []
    app.hooks.add("dead", lambda context, dead: errors.append(dead))

    @app.task(retry=Retry(max_attempts=1))
    def handler() -> None:
        try:
            current().checkpoint("slow", tasks.advance, "1h")
        except LeaseLost as error:
            errors.append(type(error))
            raise

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run()
        assert (errors, handle.checkpoints()) == ([LeaseLost], [])


def test_checkpoint_is_written_again_after_a_lost_response(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    save, failures = MemoryStore.save_checkpoints, [OutcomeUnknown("lost")]

    def flaky(*args: Any) -> bool:
        saved = save(*args)
        if failures:
            raise failures.pop()
        return saved

    monkeypatch.setattr(MemoryStore, "save_checkpoints", flaky)

    @app.task(retry=Retry(max_attempts=1))
    def handler() -> int:
        return current().checkpoint("a", int, "3")

    assert (handler.apply(), failures) == (3, [])


def test_store_without_checkpoints_rejects_them_before_the_work(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SandboxStore, "offered", BROKER)
    calls: list[int] = []

    @app.task
    def handler() -> None:
        current().checkpoint("a", calls.append, 1)

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        for call in (tasks.run, partial(handle.send, "m", 1)):
            with pytest.raises(ConfigError, match="needs a store that keeps checkpoints"):
                call()
        assert (calls, handle.checkpoints()) == ([], [])


def test_eager_app_skips_sleeps_and_resumes_on_send() -> None:
    with App("memory://", eager=True) as app:

        @app.task
        def handler() -> Any:
            current().sleep("pause", "3d")
            return current().receive("m", timeout="3d")

        handle = handler.enqueue()
        assert not handle.state().terminal
        handle.send("m", 5)
        assert handle.info().result == 5


def test_apply_does_not_wait_for_a_message(app: App) -> None:
    @app.task(retry=Retry(max_attempts=1))
    def handler(timeout: str | None) -> Any:
        return current().receive("m", timeout)

    with pytest.raises(TimeoutError):
        handler.apply("3d")
    with pytest.raises(TaskMQError, match="would wait forever"):
        handler.apply(None)


def test_sandbox_assumes_that_complete_commits_unless_the_handler_raises(app: App) -> None:
    @app.task
    def handler() -> str:
        current().complete(object(), result=f"attempt {current().attempt}")
        if current().attempt == 1:
            raise OSError("the commit failed")
        return "ignored"

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1m", raise_errors=False)
        assert handle.result() == "attempt 2"


def test_direct_call_inside_running_can_use_checkpoints(app: App) -> None:
    @app.task
    def handler() -> Payment:
        return current().checkpoint("charge", charge, 7)

    with running(handler):
        assert handler() == charge(7)


def test_first_checkpoint_waits_for_a_store_that_cannot_be_opened_yet() -> None:
    """A child process opens the store at its first checkpoint, possibly during an outage."""
    failures = [TransportUnavailable("restarting")] * 2

    def open_store() -> Any:
        if failures:
            raise failures.pop()
        return app.store

    with App("memory://") as app:
        handle = app.ref("long").enqueue()
        (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
        journal.Journal(journal.Runtime(open_store, lambda *_: None), delivery).put("step:first", journal.Entry())
        assert [checkpoint.name for checkpoint in handle.checkpoints()] == ["first"]
