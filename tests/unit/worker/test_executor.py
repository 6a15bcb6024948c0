import asyncio
import dataclasses
import logging
import math
import threading
import time
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from taskmq import App, Config, Context, Dead, Defer, Retry, RetryLater, Task, current, outcome
from taskmq._model.envelope import decode
from taskmq._model.message import Delivery, Message
from taskmq._worker.execution.blocking_guard import BlockingGuard
from taskmq._worker.execution.executor import Executor

NOW = 1_800_000_000_000_000
LEASE = 30_000_000
HOUR = 3600 * 1_000_000


class Loop:
    """An event loop in a thread, started when it is asked for."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread: threading.Thread | None = None

    def __call__(self) -> asyncio.AbstractEventLoop:
        if self.loop is None:
            self.loop = asyncio.new_event_loop()
            self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
            self.thread.start()
        return self.loop

    def close(self) -> None:
        if self.loop is not None and self.thread is not None:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self.thread.join()
            self.loop.close()


@pytest.fixture
def executor(app: App) -> Iterator[Executor]:
    loop = Loop()
    yield Executor(app, loop, Random(1), host=BlockingGuard("w1", (), loop))
    loop.close()


def deliver(message: Message, **changes: Any) -> Delivery:
    fields: dict[str, Any] = {
        "id": message.id,
        "queue": message.queue,
        "handler": message.handler,
        "body": message.body,
        "priority": message.priority,
        "attempt": 1,
        "max_attempts": message.max_attempts,
        "epoch": 1,
        "lease_until": NOW + LEASE,
        "lease": LEASE,
        "created_at": NOW,
    }
    return Delivery(**{**fields, **changes})


def run(executor: Executor, task: Task[..., Any], *args: Any, **changes: Any) -> outcome.Outcome:
    return executor.run(deliver(task.message(*args), **changes))


def raising(app: App, error: BaseException, **options: Any) -> Task[..., Any]:
    @app.task(name="raising", **options)
    def handler() -> None:
        raise error

    return handler


# ── success ──


def test_a_return_value_is_an_ack_with_json(app: App, executor: Executor) -> None:

    @app.task
    def add(a: int, b: int) -> dict[str, int]:
        return {"sum": a + b}

    assert run(executor, add, 1, 2) == outcome.Ack(b'{"sum":3}')


def test_none_return_stores_no_result(app: App, executor: Executor) -> None:

    @app.task
    def nothing() -> None: ...

    assert run(executor, nothing) == outcome.Ack(None)


def test_the_traceback_of_a_coroutine_begins_in_it(app: App, executor: Executor) -> None:

    @app.task
    async def handler() -> None:
        raise ValueError("bad")

    ended = run(executor, handler)
    assert isinstance(ended, outcome.Retry)
    assert "in handler" in str(ended.traceback)
    assert "taskmq/_worker" not in str(ended.traceback)


def test_a_coroutine_runs_on_the_loop(app: App, executor: Executor) -> None:

    @app.task
    async def describe_context(n: int) -> list[Any]:
        await asyncio.to_thread(lambda: current().attempt)
        return [n, threading.current_thread() is not threading.main_thread(), current().attempt]

    assert run(executor, describe_context, 7) == outcome.Ack(b"[7,true,1]")


def test_context_is_set_only_during_task(app: App, executor: Executor) -> None:
    seen: list[Context] = []

    @app.task
    def inspect_context() -> None:
        seen.append(current())

    message = inspect_context.message()
    executor.run(deliver(message, attempt=2, epoch=9))
    assert (seen[0].task_id, seen[0].attempt, seen[0].epoch) == (message.id, 2, 9)
    with pytest.raises(Exception, match="only inside a handler"):
        current()


def test_the_happy_path_writes_no_log(app: App, executor: Executor, caplog: pytest.LogCaptureFixture) -> None:
    """A line per task would cost more than the task."""

    @app.task
    def nothing() -> None: ...

    with caplog.at_level(logging.DEBUG):
        run(executor, nothing)
    assert caplog.records == []


# ── failure ──


def test_exception_is_retried_after_policy_delay(app: App, executor: Executor) -> None:
    handler = raising(app, ValueError("bad"), retry=Retry(max_attempts=3, backoff="linear", base=2, jitter=False))
    ended = run(executor, handler, attempt=2)
    assert isinstance(ended, outcome.Retry)
    assert (ended.delay, ended.error) == (4_000_000, "ValueError: bad")
    assert ended.traceback is not None
    assert "in handler" in ended.traceback
    assert "taskmq/_worker" not in ended.traceback


def test_jitter_draws_from_the_executor_s_randomness(app: App) -> None:
    handler = raising(app, ValueError(), retry=Retry(max_attempts=3, base=10))
    first_outcome, other = (run(Executor(app, Loop(), Random(3)), handler) for _ in range(2))
    assert isinstance(first_outcome, outcome.Retry)
    assert isinstance(other, outcome.Retry)
    assert 0 < first_outcome.delay == other.delay < 10_000_000


def test_enqueue_retry_settings_override_handler(app: App, executor: Executor) -> None:
    handler = raising(app, ValueError(), retry=Retry(max_attempts=3, base=1, jitter=False, on=(ValueError,)))
    message = handler.using(retry=Retry(max_attempts=3, base=7, backoff="fixed", jitter=False)).message()
    ended = executor.run(deliver(message))
    assert isinstance(ended, outcome.Retry)
    assert ended.delay == 7_000_000


def test_invalid_retry_settings_fall_back_to_handler(app: App, executor: Executor) -> None:
    handler = raising(app, ValueError(), retry=Retry(max_attempts=3, base=1, jitter=False))
    ended = executor.run(deliver(handler.message(), body=b'{"retry":{"backoff":"fibonacci"}}'))
    assert isinstance(ended, outcome.Retry)
    assert ended.delay == 1_000_000


@pytest.mark.parametrize(
    ("policy", "attempt", "reason"),
    [
        (Retry(max_attempts=2), 2, "max_attempts"),
        (Retry(max_attempts=1), 1, "max_attempts"),
        (Retry(max_attempts=3, on=(OSError,)), 1, "failed"),
        (Retry(max_attempts=3, never=(ValueError,)), 1, "failed"),
    ],
    ids=str,
)
def test_non_retryable_task_is_dead(app: App, executor: Executor, policy: Retry, attempt: int, reason: str) -> None:
    ended = run(executor, raising(app, ValueError("bad"), retry=policy), attempt=attempt)
    assert isinstance(ended, outcome.Dead)
    assert (ended.reason, ended.error) == (reason, "ValueError: bad")


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), GeneratorExit()], ids=repr)
def test_an_exit_ends_the_task_and_not_the_worker(app: App, executor: Executor, error: BaseException) -> None:
    ended = run(executor, raising(app, error))
    assert isinstance(ended, outcome.Dead)
    assert ended.reason == "failed"


def test_an_exit_of_a_coroutine_leaves_the_loop_running(app: App, executor: Executor) -> None:

    @app.task
    async def leave(code: int) -> int:
        if code:
            raise SystemExit(code)
        return code

    assert isinstance(run(executor, leave, 3), outcome.Dead)
    assert run(executor, leave, 0) == outcome.Ack(b"0")


class Unspeakable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no words")


def test_unprintable_exception_is_reported(app: App, executor: Executor) -> None:
    ended = run(executor, raising(app, Unspeakable()))
    assert isinstance(ended, outcome.Retry)
    assert ended.error == "Unspeakable: (its text cannot be made: __str__ raised RuntimeError)"


def test_error_strings_are_truncated_and_storable(app: App, executor: Executor) -> None:
    ended = run(executor, raising(app, ValueError("\ud800\0" + "x" * 100_000)))
    assert isinstance(ended, outcome.Retry)
    assert ended.error is not None
    assert ended.error.startswith("ValueError: ??xxx")
    assert ended.error.endswith("… (cut)")
    assert ended.traceback is not None
    assert len(ended.traceback.encode()) <= 8192
    assert "in handler" in ended.traceback


def test_causes_are_in_the_traceback(app: App, executor: Executor) -> None:

    @app.task
    def handler() -> None:
        try:
            raise KeyError("first")
        except KeyError as error:
            raise ValueError("second") from error

    ended = run(executor, handler)
    assert isinstance(ended, outcome.Retry)
    assert "KeyError: 'first'" in str(ended.traceback)


# ── invalid results ──


@pytest.mark.parametrize(
    ("result", "error"),
    [
        (object(), "InvalidArgument: the result of h cannot be sent as JSON"),
        (math.nan, "InvalidArgument: the result of h cannot be sent as JSON"),
        ("x" * 100, "PayloadTooLarge: the result of h is 102 bytes; 50 are allowed"),
    ],
    ids=["object", "nan", "large"],
)
def test_a_result_that_cannot_be_stored_is_dead_immediately(result: Any, error: str) -> None:
    """Another attempt would bring the same result, and the handler's effects once more."""
    app = App(Config(url="memory://", max_result=50))
    executor = Executor(app, Loop())
    handler = app.task(name="h")(lambda: result)
    ended = run(executor, handler)
    assert isinstance(ended, outcome.Dead)
    assert ended.reason == "result"
    assert str(ended.error).startswith(error)


class BadText(Exception):
    def __str__(self) -> str:
        raise KeyboardInterrupt


class BadCause(Exception):
    @property
    def __cause__(self) -> BaseException:
        raise ValueError


@dataclasses.dataclass
class BadResult:
    x: int

    def __getattribute__(self, name: str) -> Any:
        if name == "x":
            raise SystemExit(1)
        return object.__getattribute__(self, name)


def test_handler_failures_affect_only_their_task(app: App, executor: Executor) -> None:
    """Exceptions that cannot be described and results that end the process when looked at end only their own task."""

    @app.task
    def bad_text() -> None:
        raise BadText

    @app.task
    def bad_cause() -> None:
        raise BadCause

    @app.task
    def bad_result() -> BadResult:
        return BadResult(1)

    for handler in (bad_text, bad_cause, bad_result):
        assert isinstance(run(executor, handler), outcome.Retry), handler.name


# ── signals ──


def test_retry_later_chooses_its_own_delay(app: App, executor: Executor) -> None:
    ended = run(executor, raising(app, RetryLater("5s", partition=True)))
    assert isinstance(ended, outcome.Retry)
    assert (ended.delay, ended.partition) == (5_000_000, True)


def test_retry_later_consumes_attempts(app: App, executor: Executor) -> None:
    error = RetryLater(5)
    error.__cause__ = TimeoutError("slow")
    ended = run(executor, raising(app, error), attempt=50)
    assert isinstance(ended, outcome.Dead)
    assert (ended.reason, ended.error) == ("max_attempts", "TimeoutError: slow")


def test_defer_consumes_no_attempt(app: App, executor: Executor) -> None:
    handler = raising(app, Defer(2, partition=True))
    assert run(executor, handler, attempt=3) == outcome.Defer(2_000_000, partition=True)


def test_dead_skips_remaining_attempts(app: App, executor: Executor) -> None:
    ended = run(executor, raising(app, Dead("no such account"), retry=Retry(max_attempts=9)))
    assert isinstance(ended, outcome.Dead)
    assert ended.reason == "no such account"


def test_signals_work_in_coroutines(app: App, executor: Executor) -> None:

    @app.task
    async def handler() -> None:
        raise Defer(1)

    assert run(executor, handler) == outcome.Defer(1_000_000)


@pytest.mark.parametrize("make", [RetryLater, Defer])
@pytest.mark.parametrize("delay", ["4000d", "soon", math.nan, None], ids=repr)
def test_a_signal_checks_its_delay(make: Any, delay: Any) -> None:
    with pytest.raises(ValueError, match="delay"):
        make(delay)


@pytest.mark.parametrize("reason", ["", None, 3])
def test_dead_needs_a_reason(reason: Any) -> None:
    with pytest.raises(ValueError, match="reason"):
        Dead(reason)


# ── arguments and unknown handlers ──


MISFITS = [b'{"args":["x"]}', b'{"args":[1,2]}', b'{"kwargs":{"m":1}}', b"{}"]


@pytest.mark.parametrize("body", MISFITS)
def test_signature_mismatch_is_left_to_another_worker(app: App, executor: Executor, body: bytes) -> None:
    called: list[int] = []

    @app.task(name="h")
    def handler(n: int) -> None:
        called.append(n)

    ended = executor.run(deliver(handler.message(1), body=body, epoch=7))
    assert isinstance(ended, outcome.Leave)
    assert ended.misfit == decode(ended.body).misfit
    assert ended.misfit is not None
    assert (ended.misfit.worker, ended.misfit.until, ended.misfit.epoch) == ("w1", NOW + HOUR, 7)
    assert "h" in ended.misfit.error
    assert decode(ended.body).args == decode(body).args
    assert ended.version == f"!{handler.signature.mark}"
    assert called == []


def test_signature_mismatch_waits_one_hour_in_total(app: App, executor: Executor) -> None:
    """From the first worker on that could not call its handler. Then it is dead; a replay gives it an hour again."""
    message = app.task(name="h")(lambda: None).message()
    first = executor.run(deliver(message, body=b'{"args":[1]}', epoch=1))
    assert isinstance(first, outcome.Leave)
    redelivery = {"body": first.body, "version": first.version, "lease_until": NOW + LEASE + HOUR}
    almost = executor.run(deliver(message, **{**redelivery, "epoch": 2, "lease_until": NOW + LEASE + HOUR - 1}))
    assert isinstance(almost, outcome.Leave)
    assert almost.misfit is not None
    assert almost.misfit.until == NOW + HOUR
    dead = executor.run(deliver(message, epoch=2, **redelivery))
    assert isinstance(dead, outcome.Dead)
    assert (dead.reason, str(dead.error)[:17]) == ("arguments", "InvalidArgument: ")
    assert isinstance(executor.run(deliver(message, epoch=3, **redelivery)), outcome.Leave)


def test_mismatch_version_lists_all_failed_signatures(app: App, executor: Executor) -> None:
    """So a worker leaves out of its claims just what others of its version could not run; as long as a name may be."""
    message = app.task(name="h")(lambda: None).message()
    mark = app.handlers["h"].signature.mark
    for before, after in {"!zz,000000": f"!000000,{mark},zz", f"!{mark}": f"!{mark}"}.items():
        ended = executor.run(deliver(message, body=b'{"args":[1]}', version=before))
        assert isinstance(ended, outcome.Leave)
        assert sorted(ended.version[1:].split(",")) == sorted(after[1:].split(","))
    many = "!" + ",".join(f"{number:06}" for number in range(9))
    ended = executor.run(deliver(message, body=b'{"args":[1]}', version=many))
    assert isinstance(ended, outcome.Leave)
    assert len(ended.version) <= 64


@pytest.mark.parametrize(
    "changes", [{"body": b"not JSON"}, {"body": b"\xff"}, {"body": b'{"args":[1]}', "version": "v1"}]
)
def test_unusable_arguments_are_dead_immediately(app: App, executor: Executor, changes: dict[str, Any]) -> None:
    message = app.task(name="h")(lambda: None).message()
    ended = executor.run(deliver(message, **changes))
    assert isinstance(ended, outcome.Dead)
    assert ended.reason == "arguments"


def test_zero_misfit_wait_fails_task_immediately() -> None:
    """``misfit_wait=0`` is for those who never have two versions at work."""
    with App("memory://", misfit_wait=0) as app:
        message = app.task(name="h")(lambda: None).message()
        ended = Executor(app, Loop()).run(deliver(message, body=b'{"args":[1]}'))
    assert isinstance(ended, outcome.Dead)


def test_an_unknown_handler_is_left_to_another_worker(app: App, executor: Executor) -> None:
    message = app.ref("not.here").message()
    assert executor.run(deliver(message, version="v2")) == outcome.Leave("v2", b"")


# ── timeouts and cancelling ──


def test_a_coroutine_over_its_timeout_is_stopped(app: App, executor: Executor) -> None:

    @app.task(timeout=0.001)
    async def endless() -> None:
        await asyncio.Event().wait()

    ended = run(executor, endless)
    assert isinstance(ended, outcome.Retry)
    assert ended.error == "TimeoutError: the attempt took longer than its timeout of 0.001 s"


def test_enqueue_timeout_overrides_handler(app: App, executor: Executor) -> None:

    @app.task(timeout="1d")
    async def endless() -> None:
        await asyncio.Event().wait()

    ended = executor.run(deliver(endless.using(timeout=0.001).message()))
    assert isinstance(ended, outcome.Retry)


def test_handler_timeout_error_keeps_its_message(app: App, executor: Executor) -> None:

    @app.task(timeout="1d")
    async def handler() -> None:
        raise TimeoutError("the remote side")

    ended = run(executor, handler)
    assert isinstance(ended, outcome.Retry)
    assert ended.error == "TimeoutError: the remote side"


def test_thread_timeout_sets_cancelled_flag(app: App, executor: Executor, caplog: pytest.LogCaptureFixture) -> None:

    @app.task(timeout=5)
    def handler() -> list[bool]:
        before = current().cancelled
        executor.overdue(-math.inf)
        early = current().cancelled
        executor.overdue(math.inf)
        executor.overdue(math.inf)
        assert [before, early, current().cancelled] == [False, False, True]
        return []

    ended = run(executor, handler)
    assert isinstance(ended, outcome.Retry)
    assert str(ended.error).startswith("TimeoutError")
    assert caplog.text.count("runs longer than its timeout") == 1
    assert "longer than its timeout" in caplog.text


def test_a_function_without_a_timeout_is_never_overdue(app: App, executor: Executor) -> None:

    @app.task
    def handler() -> bool:
        executor.overdue(1e300)
        return current().cancelled

    assert run(executor, handler) == outcome.Ack(b"false")


def test_cancel_sets_the_flag_of_that_delivery_only(app: App, executor: Executor) -> None:
    deliveries: list[Delivery] = []

    @app.task
    def handler() -> list[bool]:
        executor.cancel(deliver(message))
        assert not current().cancelled
        executor.cancel(deliveries[0])
        return [current().cancelled]

    message = handler.message()
    deliveries.append(deliver(message))
    ended = executor.run(deliveries[0])
    assert isinstance(ended, outcome.Retry)
    assert ended.error == "Interrupted: cancelled by the worker"


def test_handler_that_finishes_despite_a_cancel_can_keep_its_result(app: App, executor: Executor) -> None:
    @app.task
    def handler() -> bool:
        executor.cancel(delivery)
        current().keep_result()
        return current().cancelled

    delivery = deliver(handler.message())
    assert executor.run(delivery) == outcome.Ack(b"true")


def test_handler_that_never_reads_cancelled_keeps_its_result(app: App, executor: Executor) -> None:
    @app.task
    def handler() -> int:
        executor.cancel(delivery)
        return 7

    delivery = deliver(handler.message())
    assert executor.run(delivery) == outcome.Ack(b"7")


@pytest.mark.parametrize("decorated", [False, True])
def test_cancel_stops_a_coroutine(app: App, executor: Executor, decorated: bool) -> None:
    running = threading.Event()
    cleaned: list[bool] = []

    @app.task(name="endless", retry=Retry(max_attempts=3, on=(OSError,)))
    @((lambda function: lambda: function()) if decorated else (lambda function: function))
    async def endless() -> None:
        running.set()
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(current().cancelled)

    message = endless.message()
    ended: list[outcome.Outcome] = []
    delivery = deliver(message)
    thread = threading.Thread(target=lambda: ended.append(executor.run(delivery)))
    thread.start()
    running.wait()
    executor.cancel(delivery)
    executor.cancel(delivery)  # the heartbeat says it again; the cleanup is not cancelled
    thread.join()
    assert cleaned == [True]
    assert isinstance(ended[0], outcome.Retry)
    assert ended[0].error == "Interrupted: cancelled by the worker"


def test_a_coroutine_cancelled_before_it_begins_does_not_begin(app: App, executor: Executor) -> None:
    called: list[int] = []

    @app.task
    async def handler() -> None:
        called.append(1)

    @app.on("before_run")
    def cancel(context: Context) -> None:
        context.cancelled = True

    assert isinstance(run(executor, handler), outcome.Retry)
    assert called == []


# ── hooks ──


def test_hooks_run_in_order(app: App, executor: Executor) -> None:
    seen: list[tuple[Any, ...]] = []
    app.on("before_run")(lambda context: seen.append(("before_run", context.task_id)))
    app.on("failed")(lambda context, error: seen.append(("failed", context.task_id, str(error))))
    app.on("dead")(lambda context, ended: seen.append(("dead", context.task_id, ended.reason)))
    app.on("after_run")(lambda context, ended: seen.append(("after_run", context.task_id, type(ended).__name__)))

    message = raising(app, ValueError("bad")).message()
    executor.run(deliver(message, attempt=50))
    executor.run(deliver(app.task(name="good")(lambda: None).message(), id="good"))
    executor.run(deliver(message, id="misfit", body=b"damaged"))
    assert seen == [
        ("before_run", message.id),
        ("failed", message.id, "bad"),
        ("after_run", message.id, "Dead"),
        ("before_run", "good"),
        ("after_run", "good", "Ack"),
    ]


def test_coroutine_returned_after_timeout_times_out(app: App, executor: Executor) -> None:
    """A function that uses up the timeout and then returns a coroutine is not taken for one that was cancelled."""

    @app.task(timeout=0.01)
    def overrun() -> Any:
        while not current().cancelled:
            executor.overdue(time.monotonic())
        return asyncio.sleep(3600)

    ended = run(executor, overrun)
    assert isinstance(ended, outcome.Retry)
    assert ended.error == "TimeoutError: the attempt took longer than its timeout of 0.01 s"


@pytest.mark.parametrize("event", ["before_run", "after_run", "failed"])
def test_a_hook_that_fails_loses_no_task(
    app: App, executor: Executor, caplog: pytest.LogCaptureFixture, event: Any
) -> None:

    @app.on(event)
    def broken(*_args: Any) -> None:
        raise RuntimeError("broken hook")

    ended = run(executor, raising(app, ValueError("bad")), attempt=50)
    assert isinstance(ended, outcome.Dead)
    assert "broken hook" in caplog.text


def test_internal_error_becomes_outcome(
    app: App, executor: Executor, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:

    @app.task
    def handler() -> None: ...

    monkeypatch.setattr("taskmq._worker.execution.executor.Executor._call_handler", lambda *_: 1 / 0)
    ended = run(executor, handler)
    assert isinstance(ended, outcome.Retry)
    assert ended.error == "ZeroDivisionError: division by zero"
    assert caplog.records[0].levelno == logging.CRITICAL


@dataclasses.dataclass
class Counted:
    number: int
    made = 0

    def __post_init__(self) -> None:
        Counted.made += 1


@pytest.mark.parametrize("options", [{}, {"tags": ["x"]}, {"headers": {"a": "b"}}, {"timeout": 60, "tags": ["x"]}])
def test_arguments_are_built_once(app: App, executor: Executor, options: dict[str, Any]) -> None:
    seen = []

    @app.task
    def handler(value: Counted) -> None:
        seen.append((value.number, current().tags, current().headers))

    message = handler.using(**options).message(Counted(7))
    Counted.made = 0
    assert executor.run(deliver(message)) == outcome.Ack()
    assert (Counted.made, seen) == (1, [(7, options.get("tags", []), options.get("headers", {}))])
