"""Stored failures, step retries, concurrent waits, the retry budget, and retries by an operator."""

import asyncio
import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial

import pytest

from taskmq import (
    App,
    ConfigError,
    Dead,
    Debounce,
    Defer,
    InvalidArgument,
    MessageConflict,
    Retry,
    RetryLater,
    StepFailed,
    TaskState,
    TransportUnavailable,
    current,
)
from taskmq._worker.execution import eager
from taskmq.testing import Sandbox
from tests.support.signals import TIMEOUT
from tests.support.waiting import until
from tests.unit.jobs.long_tasks.long_task_kit import failing


class OutOfStock(Exception):
    def __init__(self, item, detail=None):
        super().__init__(f"{item} is out of stock")
        self.item, self.detail = item, detail


# ── failures ──


@pytest.mark.parametrize(
    ("error", "is_exact"),
    [
        (OutOfStock("lathe", {"left": 0}), True),
        (FileNotFoundError(2, "missing", "a.txt"), True),
        (KeyError("key"), True),
        (OutOfStock("lathe", (Decimal("1.10"), TaskState.FAILED)), True),
        (ValueError(b"bytes"), True),
        (ValueError(object()), False),
    ],
)
def test_caught_failure_is_raised_again_in_later_runs(app, error, is_exact):
    calls, caught = [], []
    ship = failing([error], calls)

    @app.task
    def order():
        try:
            return current().checkpoint("ship", ship)
        except type(error) as failure:
            caught.append(failure)
            current().sleep("pause", "1h")
            return "refunded"

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run("1h")
        assert (handle.result(), calls) == ("refunded", [0])
        assert [item.kind for item in handle.checkpoints()] == ["failure", "sleep"]
    assert [isinstance(failure, StepFailed) for failure in caught] == [not is_exact] * 2
    assert str(error) in str(caught[1])
    if is_exact:
        assert (type(caught[1]), vars(caught[1]), caught[1].args) == (type(error), vars(error), error.args)


def test_retry_loop_continues_after_the_failures_of_earlier_runs(app):
    calls = []
    function = failing([OSError("a"), OSError("b")], calls)

    @app.task(retry=Retry(max_attempts=1))
    def handler():
        errors = []
        for number in range(3):
            try:
                current().checkpoint("call", function)
                break
            except OSError as error:
                errors.append(str(error))
                current().sleep(f"backoff-{number}", "1m")
        current().sleep("last", "1m")
        return errors

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1h")
        assert (handle.result(), len(calls)) == (["a", "b"], 3)


@pytest.mark.parametrize("is_followed", [False, True])
@pytest.mark.parametrize("ending", ["same", "wrapped", "retry later"])
def test_retry_runs_the_failed_step_again_unless_another_has_followed(app, ending, is_followed):
    function = failing([OSError("down")], [])

    @app.task
    def handler():
        try:
            return current().checkpoint("call", function)
        except OSError as error:
            if is_followed:
                current().checkpoint("alert", int)
            if ending == "same":
                raise
            raise (RuntimeError() if ending == "wrapped" else RetryLater(1)) from error

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1d", raise_errors=False)
        assert handle.state() is (TaskState.FAILED if is_followed else TaskState.SUCCEEDED)


def test_failed_compensation_does_not_run_the_failed_step_again(app):
    shipments, refunds = [], []
    ship, refund = failing([OutOfStock("lathe")], shipments), failing([OSError("bank")], refunds)

    @app.task
    def order():
        try:
            current().checkpoint("ship", ship)
        except OutOfStock:
            current().checkpoint("refund", refund)

    with Sandbox(app) as tasks:
        order.enqueue()
        tasks.run("1h", raise_errors=False)
    assert (len(shipments), len(refunds)) == (1, 2)


def test_result_that_cannot_be_stored_fails_the_task_even_if_caught(app):
    calls = []

    @app.task
    def handler():
        for _ in range(3):
            with suppress(Exception):
                current().checkpoint("charge", lambda: calls.append(1) or object())

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1h", raise_errors=False)
        assert (calls, handle.state()) == ([1], TaskState.FAILED)
        assert "checkpoint 'charge' cannot be stored" in handle.info().error


def break_store(monkeypatch, store, error, has_ended):
    """Make the calls of a long task raise ``error`` until ``has_ended`` returns True for the number of failures."""
    failures = []

    def call_or_fail(method, *args):
        if not has_ended(len(failures)):
            failures.append(method)
            raise error
        return method(*args)

    monkeypatch.setattr("taskmq._jobs.long_tasks.store_access.MAX_WAIT", 0)
    monkeypatch.setattr("taskmq._jobs.long_tasks.store_access.MAX_RETRY_DELAY", 0)
    for name in ("save_checkpoints", "load_checkpoints", "workers"):
        monkeypatch.setattr(store, name, partial(call_or_fail, getattr(store, name)))


@pytest.mark.parametrize("error", [TransportUnavailable("restarting"), ConfigError("the password is wrong")])
@pytest.mark.parametrize("last_call", ["checkpoint", "emit"])
def test_outage_longer_than_the_lease_costs_no_attempt_and_no_event(app, monkeypatch, error, last_call):
    calls = []

    @app.task(retry=Retry(max_attempts=1))
    def order():
        break_store(monkeypatch, app.store, error, lambda failures: failures == 9)
        current().emit("shipping")
        if last_call == "checkpoint":
            current().checkpoint("ship", calls.append, "ship")

    with Sandbox(app):
        handle = order.enqueue()
        handle.result()
        assert [event.value for event in handle.events()] == ["shipping"]
        assert calls == ["ship"] * (last_call == "checkpoint")


def interrupt_journal_writes(monkeypatch, store, seconds):
    """Make the store unreachable for long tasks during the next seconds."""
    outage_end = time.monotonic() + seconds

    def fail_during_outage(method):
        def call(*args):
            if time.monotonic() < outage_end:
                raise TransportUnavailable("restarting")
            return method(*args)

        return call

    for name in ("save_checkpoints", "workers"):
        monkeypatch.setattr(store, name, fail_during_outage(getattr(store, name)))


@pytest.mark.simulated
def test_timeout_during_an_outage_does_not_lose_the_last_cursor_position(monkeypatch):
    rows = []
    with App("memory://", lease=9) as app:

        @app.task(timeout=3)
        def export():
            rows.append(current().cursor("rows", 0))
            if len(rows) == 1:
                interrupt_journal_writes(monkeypatch, app.store, 14)
                current().advance("rows", 1)
                raise Defer(0)

        with app.worker():
            export.enqueue().result(60)
    assert rows == [0, 1]


@pytest.mark.simulated
def test_request_to_cancel_during_an_outage_does_not_lose_the_events_of_a_success(monkeypatch):
    with App("memory://", lease=9) as app:

        @app.task
        def export():
            app.handle(current().task_id).cancel()
            interrupt_journal_writes(monkeypatch, app.store, 14)
            current().emit("exported")

        with app.worker():
            handle = export.enqueue()
            handle.result(60)
        assert [event.value for event in handle.events()] == ["exported"]


def test_wait_for_the_end_of_an_outage_ends_when_the_attempt_must_stop(app, monkeypatch):
    @app.task(retry=Retry(max_attempts=1))
    def order():
        break_store(monkeypatch, app.store, TransportUnavailable("restarting"), lambda failures: failures == 100)
        current().checkpoint("ship", setattr, current(), "cancelled", True)

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run(raise_errors=False)
        assert "restarting" in handle.info().error


def test_failed_write_after_a_step_is_not_taken_for_its_failure(app, monkeypatch):
    monkeypatch.setattr("taskmq._jobs.long_tasks.store_access.MAX_WAIT", 0)
    calls, outages = [], [TransportUnavailable("locked")] * 2

    @app.task
    def order():
        try:
            current().checkpoint("ship", calls.append, "ship")
        except Exception:
            current().checkpoint("refund", calls.append, "refund")

    def save_after_outage(*args):
        if outages:
            raise outages.pop()
        return save(*args)

    with Sandbox(app) as tasks:
        save = app.store.save_checkpoints
        monkeypatch.setattr(app.store, "save_checkpoints", save_after_outage)
        handle = order.enqueue()
        tasks.run("1h", raise_errors=False)
        assert (handle.state(), calls) == (TaskState.SUCCEEDED, ["ship"])


def test_stored_result_that_no_longer_matches_its_type_names_the_checkpoint(app):
    @dataclass
    class Payment:
        reference: str

    def charge():
        return {"reference": "a"}

    @app.task
    def handler():
        current().checkpoint("charge", charge)
        charge.__annotations__["return"] = int
        current().sleep("pause", 1)

    charge.__annotations__["return"] = Payment
    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        with pytest.raises(InvalidArgument, match="checkpoint 'charge' does not match"):
            tasks.run(1)
        assert handle.state() is TaskState.FAILED


@pytest.mark.parametrize(("failures", "result", "tries"), [(3, "done", 4), (9, "gave up", 4)])
def test_step_is_retried_without_consuming_an_attempt(app, failures, result, tries):
    calls = []
    function = failing([OSError()] * failures, calls)

    @app.task(retry=Retry(max_attempts=1))
    def handler():
        try:
            value = current().using(retry=Retry(max_attempts=4, base=0.6, jitter=False)).checkpoint("call", function)
        except OSError:
            value = "gave up"
        current().sleep("pause", "1m")
        return value

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run()
        assert (len(calls), handle.status().waiting_for) == (2, ["call"])  # only the second backoff exceeds a second
        tasks.run("1h")
        assert (handle.result(), len(calls)) == (result, tries)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("backoff", [0.001, "1m"])
def test_retried_step_repeats_its_nested_calls(app, backoff, is_async):
    charges, retry = [], Retry(max_attempts=3, base=backoff)
    ship = failing([OSError()], [])

    def order():
        current().checkpoint("charge", charges.append, 1)
        return ship()

    async def async_order():
        await current().acheckpoint("charge", charges.append, 1)
        return ship()

    def handler():
        return current().using(retry=retry).checkpoint("order", order)

    async def async_handler():
        return await current().using(retry=retry).acheckpoint("order", async_order)

    task = app.task(async_handler if is_async else handler)
    with Sandbox(app) as tasks:
        handle = task.enqueue()
        tasks.run("1h")
        assert (handle.result(), charges) == ("done", [1])


# ── concurrency ──


@pytest.mark.parametrize("style", ["gather", "group"])
def test_failed_step_does_not_discard_its_running_siblings(app, style):
    calls = []
    flaky = failing([OSError()], [])

    async def pay():
        calls.append("pay")
        await asyncio.sleep(0.05)

    @app.task
    async def handler():
        steps = [current().acheckpoint("pay", pay), current().acheckpoint("flaky", flaky)]
        if style == "gather":
            await asyncio.gather(*steps)
            return
        async with asyncio.TaskGroup() as group:
            for step in steps:
                group.create_task(step)

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1h", raise_errors=False)
        assert (handle.state(), calls) == (TaskState.SUCCEEDED, ["pay"])


@pytest.mark.parametrize("winner", ["approved", "rejected", "deadline"])
def test_race_of_waits_has_the_same_winner_in_every_run(app, winner):
    winners = []

    @app.task
    async def review():
        task = current()
        waits = [asyncio.create_task(task.areceive(name), name=name) for name in ("approved", "rejected")]
        waits.append(asyncio.create_task(task.asleep("deadline", "1h"), name="deadline"))
        await next(asyncio.as_completed(waits))
        winners.extend(wait.get_name() for wait in waits if wait.done())
        await task.asleep("later", "1d")

    with Sandbox(app) as tasks:
        handle = review.enqueue()
        tasks.run()
        assert sorted(handle.status().waiting_for) == ["approved", "deadline", "rejected"]
        tasks.run("1h") if winner == "deadline" else (handle.send(winner), tasks.run())
        assert winners == [winner]
        for name in ("approved", "rejected"):
            handle.send(name)
        tasks.run("25h")
        assert (handle.state(), set(winners)) == (TaskState.SUCCEEDED, {winner})


def test_wait_in_a_task_group_lets_the_body_finish_its_steps(app):
    calls = []

    @app.task
    async def handler():
        async with asyncio.TaskGroup() as group:
            receiver = group.create_task(current().areceive("answer"))
            for name in ("prepare", "ask"):
                await current().acheckpoint(name, asyncio.sleep, 0.08)
                calls.append(name)
        return receiver.result()

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run()
        assert (calls, handle.status().waiting_for) == (["prepare", "ask"], ["answer"])


def test_gather_does_not_return_a_suspension_as_a_value(app):
    seen = []

    @app.task
    async def handler():
        task = current()
        seen.append(await asyncio.gather(task.areceive("m"), task.acheckpoint("a", int, "1"), return_exceptions=True))

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run()
        handle.send("m", 5)
        tasks.run()
    assert seen == [[5, 1]]


def test_timeout_of_a_step_interrupts_its_coroutine(app):
    @app.task
    async def handler():
        with pytest.raises(TimeoutError):
            await current().using(timeout=0.01).acheckpoint("slow", asyncio.sleep, 3600)
        return await current().acheckpoint("slow", int, "1")

    assert handler.apply() == 1


def test_blocking_steps_do_not_wait_for_the_default_thread_pool(app):
    everyone = threading.Barrier(60)

    @app.task
    async def agent():
        await current().acheckpoint("model", everyone.wait, TIMEOUT)

    handles = [agent.enqueue() for _ in range(everyone.parties)]
    with app.worker(pool="asyncio"):
        assert [handle.result(TIMEOUT) for handle in handles] == [None] * everyone.parties


# ── waits ──


def test_wait_until_a_date_and_stored_waits_ignore_their_arguments(app):
    start = datetime.now(UTC)
    durations = iter([60, -5, "nonsense"])

    @app.task
    def handler():
        current().sleep("past", until=start - timedelta(days=1))
        with pytest.raises(TimeoutError):
            current().receive("late", until=start - timedelta(days=1))
        current().sleep("minute", next(durations))
        current().sleep("tomorrow", until=start + timedelta(days=1))

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("23h")
        assert handle.status().waiting_for == ["tomorrow"]
        tasks.run("2h")
        assert (handle.state(), handle.status().waiting_for) == (TaskState.SUCCEEDED, [])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "needs a duration"),
        ({"until": datetime(2030, 1, 1)}, "time zone"),  # noqa: DTZ001
        ({"duration": 1, "until": 1}, "only one"),
    ],
)
def test_bad_wait_fails_the_task_once(app, arguments, message):
    handler = app.task(name="handler")(lambda: current().sleep("pause", **arguments))
    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        with pytest.raises(InvalidArgument, match=message):
            tasks.run()
        assert handle.state() is TaskState.FAILED


def test_progress_survives_a_wake_up(app):
    @app.task
    def handler():
        current().checkpoint("work", current().progress, 1, 2)
        current().sleep("first", "1h")
        current().sleep("second", "1h")

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1h")
        assert (handle.info().progress.done, handle.status().progress.done) == (1, 1)


@pytest.mark.parametrize(
    ("default", "position"),
    [
        ((datetime.min, 0), (datetime(2027, 1, 2), 7)),  # noqa: DTZ001, DTZ901
        ({"at": datetime.min, "id": 0}, {"at": datetime(2027, 1, 2), "id": 7, "more": 1}),  # noqa: DTZ001, DTZ901
        ([datetime.min], [datetime(2027, 1, 2)] * 2),  # noqa: DTZ001, DTZ901
        ((0, 0), ("a", 1, 2)),
    ],
)
def test_cursor_keeps_the_types_of_its_items(app, default, position):
    @app.task
    def handler():
        current().advance("at", position)
        assert current().cursor("at", default) == position

    handler.apply()


# ── the budget ──


@pytest.mark.parametrize(("makes_progress", "state"), [(True, TaskState.SUCCEEDED), (False, TaskState.FAILED)])
@pytest.mark.parametrize("kind", ["checkpoint", "cursor"])
def test_progress_renews_the_retry_budget(app, kind, makes_progress, state):
    runs = []

    @app.task(retry=Retry(max_attempts=3))
    def handler():
        runs.append(1)
        number = len(runs) if makes_progress else 0
        current().checkpoint(f"day-{number}", int) if kind == "checkpoint" else current().advance("day", number)
        if len(runs) < 10:
            raise OSError("hiccup")

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1d", raise_errors=False)
        assert (handle.state(), len(runs)) == (state, 10 if makes_progress else 3)


@pytest.mark.parametrize("is_async", [False, True])
def test_suspensions_do_not_use_up_the_free_interruptions(app, is_async):
    started, release = threading.Event(), threading.Event()

    def chat():
        for turn in range(26):
            current().sleep(f"turn-{turn}", 0.001)
        started.set()
        release.wait(TIMEOUT)

    async def async_chat():
        for turn in range(26):
            await current().asleep(f"turn-{turn}", 0.001)
        started.set()
        await asyncio.sleep(TIMEOUT)

    handle = app.task(name="chat")(async_chat if is_async else chat).enqueue()
    with app.worker(grace=0):
        assert started.wait(TIMEOUT)
    release.set()
    assert (handle.state(), handle.info().attempt) == (TaskState.QUEUED, 0)


# ── operators ──


def test_wrong_message_can_be_replaced_and_a_failed_task_takes_messages(app):
    charges = []

    @app.task
    def order():
        current().checkpoint("charge", charges.append, 1)
        return [current().receive("approval", type=bool), current().receive("address")]

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        handle.send("approval", "true")
        with pytest.raises(InvalidArgument, match="send a correct message"):
            tasks.run()
        handle.send("approval", True)
        handle.send("address", "here")
        with pytest.raises(MessageConflict):
            handle.send("approval", False)
        assert handle.retry()
        assert (handle.result(), charges) == ([True, "here"], [1])


def test_retry_from_a_checkpoint_forgets_it_and_all_later_values(app):
    calls = []

    @app.task
    def order():
        task = current()
        task.checkpoint("charge", calls.append, "charge")
        task.checkpoint("price", calls.append, "price")
        answers = [task.receive("approval"), task.receive("note", topic="notes")]
        if "wrong" in answers:
            raise Dead("wrong")
        return answers

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        handle.send("approval", "wrong")
        for note in ("wrong", "second"):
            handle.post("notes", note)
        tasks.run(raise_errors=False)
        with pytest.raises(InvalidArgument, match="no checkpoint, wait, child or message named 'typo'"):
            handle.retry(from_checkpoint="typo")
        assert handle.retry(from_checkpoint="price")
        handle.send("approval", "right")
        assert (handle.result(), calls) == (["right", "second"], ["charge", "price", "price"])


@pytest.mark.parametrize("option", [{"start_over": True}, {"from_checkpoint": "price"}])
def test_workflow_rejects_messages_and_passes_retry_options_to_its_steps(app, option):
    prices = [-1, 10]

    @app.task
    def invoice():
        if (cents := current().checkpoint("price", prices.pop, 0)) < 0:
            raise Dead("negative")
        return cents

    with Sandbox(app) as tasks:
        handle = app.start(invoice.step())
        with pytest.raises(InvalidArgument, match="send the message to the step"):
            handle.send("approval")
        tasks.run(raise_errors=False)
        assert handle.retry(**option)
        assert handle.result() == 10


@pytest.mark.parametrize("is_batch", [False, True])
def test_retried_debounced_task_does_not_run_after_newer_data(app, is_batch):
    written, is_up = [], False

    def write(version):
        if not is_up:
            raise Dead("down")
        written.append(version)

    debounce = Debounce("profile", wait=1)
    if is_batch:
        reindex = app.batch(name="reindex", size=5, debounce=debounce)(lambda versions: [write(v) for v in versions])
    else:
        reindex = app.task(name="reindex", debounce=debounce)(write)
    with Sandbox(app) as tasks:
        old = reindex.enqueue(1)
        tasks.run(1, raise_errors=False)
        is_up = True
        reindex.enqueue(2)
        tasks.run(1)
        assert not old.retry()
        tasks.run(1)
        assert (written, old.state()) == ([2], TaskState.FAILED)


def test_debounced_items_share_a_batch(app):
    sizes = []

    @app.batch(size=50, wait=0.2, debounce=lambda document: Debounce(document, wait=0.001))
    def index(documents: list[int]):
        sizes.append(len(documents))
        if 7 in documents:
            raise Dead("bad document")

    handles = app.enqueue_many(index.message(number) for number in range(20))
    until(lambda: all(handle.state() is TaskState.QUEUED for handle in handles))
    with app.worker():
        until(lambda: all(handle.state().terminal for handle in handles))
    assert sizes[0] == 20
    assert [number for number, handle in enumerate(handles) if handle.state() is TaskState.FAILED] == [7]


@pytest.mark.parametrize("retention", [0, None])
def test_new_task_does_not_find_the_values_of_a_deleted_one_with_its_id(tmp_path, retention):
    with App(f"sqlite:///{tmp_path}/q.db") as app:
        payout = app.ref("payout", external_id="account-7")
        old = payout.using(retention=0).enqueue(5)
        old.send("approval", True)
        old.cancel()
        new = (payout if retention is None else payout.using(retention=0)).enqueue(9000)
        assert (new.id, new.checkpoints()) == (old.id, [])


# ── without a worker ──


@pytest.mark.parametrize(
    ("url", "call", "message"),
    [
        ("amqp://localhost", lambda: current().checkpoint("a", int), "amqp does not"),
        ("amqp://localhost", lambda: current().emit(1), "amqp does not"),
        ("redis://localhost", lambda: current().complete(object()), "redis cannot join"),
        ("redis://localhost", lambda: current().using(connection=object()).checkpoint("a", int), "redis cannot join"),
    ],
)
def test_sandbox_fails_once_on_a_feature_that_the_real_store_lacks(url, call, message):
    with App(url) as app:
        handler = app.task(name="handler")(call)
        with Sandbox(app) as tasks:
            handle = handler.enqueue()
            with pytest.raises((ConfigError, InvalidArgument), match=message):
                tasks.run()
            assert handle.state() is TaskState.FAILED


def test_replaying_sandbox_runs_the_handler_again_after_every_stored_value(app):
    outside, inside = [], []

    @app.task(retry=Retry(max_attempts=1))
    def handler():
        outside.append(1)
        current().checkpoint("a", inside.append, "a")
        for row in range(current().cursor("rows", 0), 2):
            inside.append(row)
            current().advance("rows", row + 1)

    with Sandbox(app, replay=True):
        handler.enqueue().result()
    assert (len(outside), inside) == (4, ["a", 0, 1])


@pytest.mark.parametrize("length", [300, None])
def test_eager_chain_of_tasks_neither_overflows_nor_ends_silently(length, monkeypatch, caplog):
    monkeypatch.setattr(eager, "MAX_CHAIN", 400)
    caplog.set_level(logging.CRITICAL)
    with App("memory://", eager=True) as app:
        runs = []

        @app.task
        def poll():
            runs.append(1)
            if len(runs) != length:
                poll.using(delay="1m").enqueue()

        if length is None:
            with pytest.raises(ConfigError, match="needs a worker or a schedule"):
                poll.enqueue()
        else:
            poll.enqueue()
            assert (len(runs), {task.state for task in app.tasks()}) == (length, {TaskState.SUCCEEDED})


def test_cancelling_the_caller_of_aapply_stops_the_task(app):
    events = []

    @app.task
    async def slow():
        events.append("started")
        try:
            await asyncio.sleep(TIMEOUT)
        finally:
            events.append("stopped")

    async def main():
        call = asyncio.create_task(slow.aapply())
        await asyncio.to_thread(until, lambda: events)
        call.cancel()
        await asyncio.to_thread(until, lambda: len(events) > 1)

    asyncio.run(main())
    assert events == ["started", "stopped"]
