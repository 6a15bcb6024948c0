"""The timeout of a step, the wait for the first of several things, and the reports of their unsafe counterparts."""

import asyncio
import logging
import subprocess
import time
from contextlib import suppress
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from taskmq import App, Dead, InvalidArgument, Retry, TaskFailed, TaskState, current
from taskmq._jobs.long_tasks import asyncio_internals
from taskmq._jobs.long_tasks.unsafe_forms import UnsafeForms
from taskmq.testing import Sandbox

ONCE = Retry(max_attempts=1)


@pytest.fixture
def app():
    with App("memory://") as app:
        yield app


async def hang(calls: list[str]) -> None:
    calls.append("hang")
    await asyncio.Event().wait()


# ── the timeout of a step ──


@pytest.mark.parametrize("replay", [False, True])
def test_timeout_is_stored_and_replayed_without_a_timer(app, replay, caplog):
    calls = []

    @app.task
    async def order() -> str:
        task = current()
        try:
            await task.using(timeout=1000 if calls else 0.01).acheckpoint("first", hang, calls)
        except TimeoutError as error:
            await task.acheckpoint("second", calls.append, "second")
            text = str(error)
        await task.asleep("delivery", "1d")
        return text

    with Sandbox(app, replay=replay) as tasks:
        handle = order.enqueue()
        tasks.run("25h")
        assert handle.result() == "checkpoint 'first' did not finish in time"
    assert calls == ["hang", "second"]
    assert "unsafe" not in caplog.text


def test_timeout_limits_each_try(app):
    calls = []

    @app.task(retry=ONCE)
    async def order() -> None:
        await current().using(timeout=0.01, retry=Retry(max_attempts=3, base=0.001)).acheckpoint("pay", hang, calls)

    with Sandbox(app), pytest.raises(TaskFailed, match="TimeoutError: checkpoint 'pay' did not finish"):
        order.enqueue().result()
    assert calls == ["hang"] * 3


def test_timeout_cancels_the_inner_steps(app):
    calls = []

    async def outer() -> None:
        await current().acheckpoint("inner", hang, calls)

    @app.task
    async def order() -> str:
        try:
            await current().using(timeout=0.2).acheckpoint("outer", outer)
        except TimeoutError:
            return await current().acheckpoint("fallback", str, "fallback")
        return "finished"

    with Sandbox(app):
        assert order.enqueue().result() == "fallback"


def _pay_until_cancelled(events: list[str]) -> None:
    while not current().cancelled:
        time.sleep(0.002)
    events.append("stopped")


def _pay_late(events: list[str]) -> None:
    time.sleep(0.05)
    events.append("paid")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("pay", "expected"), [(_pay_until_cancelled, ["stopped", "fallback"]), (_pay_late, ["paid"])])
def test_no_fallback_overlaps_or_repeats_a_plain_function(app, is_async, pay, expected):
    events = []

    def order() -> None:
        try:
            current().using(timeout=0.01).checkpoint("first", pay, events)
        except TimeoutError:
            current().checkpoint("second", events.append, "fallback")
        assert not current().cancelled

    async def aorder() -> None:
        try:
            await current().using(timeout=0.01).acheckpoint("first", pay, events)
        except TimeoutError:
            await current().acheckpoint("second", events.append, "fallback")

    with Sandbox(app):
        app.task(aorder if is_async else order).enqueue().result()
    assert events == expected


@pytest.mark.parametrize(("names", "expected"), [("a", ["paid"]), ("ab", ["paid", "fallback"])])
def test_timeout_waits_for_an_inner_plain_function_and_starts_no_other(app, names, expected):
    events = []

    def pay() -> None:
        time.sleep(1)
        events.append("paid")

    async def outer() -> None:
        for name in names:
            await current().acheckpoint(name, pay)

    @app.task
    async def order() -> None:
        try:
            await current().using(timeout=0.5).acheckpoint("first", outer)
        except TimeoutError:
            await current().acheckpoint("second", events.append, "fallback")

    with Sandbox(app):
        order.enqueue().result()
    assert events == expected


def test_timeout_replays_the_cancellation_of_the_asyncio_timer_that_it_replaces(monkeypatch):
    app, calls, deployments = App("memory://"), [], []

    @app.task
    async def order() -> None:
        task = current()
        try:
            if deployments:
                await task.using(timeout=1000).acheckpoint("first", calls.append, "first")
            else:
                await asyncio.wait_for(task.acheckpoint("first", hang, []), 0.05)
        except TimeoutError:
            await task.acheckpoint("second", calls.append, "second")
        await task.areceive("delivered")

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        with monkeypatch.context() as patch:  # 1.6 has only warned, and stored the cancellation
            patch.setattr(UnsafeForms, "_report", lambda *_: None)
            tasks.run()
        deployments.append("new code")
        handle.send("delivered", True)
        handle.result()
    assert calls == ["second"]


# ── the first of several ──


def _payout(app: App, is_async: bool):
    def payout() -> list:
        task = current()
        try:
            first = task.wait_first("decision", messages=["approve", "withdraw"], timeout="1d")
        except TimeoutError:
            first = None
        task.sleep("later", "1d")
        return [first, task.receive("approve", timeout=0), task.receive("withdraw", timeout=0)]

    async def apayout() -> list:
        task = current()
        try:
            first = await task.await_first("decision", messages=["approve", "withdraw"], timeout="1d")
        except TimeoutError:
            first = None
        await task.asleep("later", "1d")
        return [first, await task.areceive("approve", timeout=0), await task.areceive("withdraw", timeout=0)]

    return app.task(apayout if is_async else payout)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("names", [("approve", "withdraw"), ("withdraw", "approve")])
def test_first_message_to_arrive_wins_and_the_other_stays_available(app, is_async, names):
    with Sandbox(app, replay=True) as tasks:
        handle = _payout(app, is_async).enqueue()
        tasks.run()
        assert handle.status().waiting_for == ["approve", "withdraw"]
        assert "waits for message 'approve'" in app.why(handle.id)
        assert "also waits for message 'withdraw'" in app.why(handle.id)
        for name in names:
            handle.send(name, name.upper())
        tasks.run("25h")
        assert handle.result() == [names[0], "APPROVE", "WITHDRAW"]
        assert (handle.checkpoints()[0].name, handle.checkpoints()[0].value) == ("decision", names[0])


@pytest.mark.parametrize("is_async", [False, True])
def test_timeout_wins_over_a_later_message_although_no_worker_was_free(app, is_async):
    with Sandbox(app) as tasks:
        handle = _payout(app, is_async).enqueue()
        tasks.run()
        app.queue("default").pause()
        tasks.run("25h")
        for name in ("approve", "withdraw"):
            handle.send(name, True)
        app.queue("default").resume()
        tasks.run("25h")
        assert handle.result() == [None, True, True]


def test_children_win_in_the_order_in_which_they_finish(app):
    @app.task(retry=ONCE)
    def quote(hours: int) -> int:
        current().sleep("work", f"{hours}h")
        if hours == 2:
            raise Dead("no offer")
        return hours

    @app.task
    def compare() -> list:
        task, offers = current(), []
        children = [task.spawn(f"quote-{hours}", quote.message(hours)) for hours in (3, 9, 1, 2)]
        for number in range(4):
            first = task.wait_first(f"next-{number}", children=children, messages=["stop"])
            if first == "stop":
                return [*offers, first]
            children.remove(first)
            try:
                offers.append(task.result(first))
            except TaskFailed:
                offers.append("failed")
        return offers

    with Sandbox(app) as tasks:
        handle = compare.enqueue()
        tasks.run("4h", raise_errors=False)
        assert sorted(handle.status().waiting_for) == ["quote-9", "stop"]
        handle.send("stop", True)
        assert handle.result() == [1, "failed", 3, "stop"]


def test_topic_counts_until_its_messages_are_taken(app):
    @app.task
    def chat() -> list:
        task, texts = current(), []
        while task.wait_first(f"next-{len(texts)}", topics=["chat"], messages=["stop"]) == "chat":
            texts.append(task.receive(f"text-{len(texts)}", topic="chat"))
        return texts

    with Sandbox(app) as tasks:
        handle = chat.enqueue()
        handle.post("chat", "a")
        tasks.run()
        handle.post("chat", "b")
        handle.send("stop", True)
        handle.post("chat", "too late")
        assert handle.result() == ["a", "b"]


def test_apply_times_out_immediately(app):
    handler = app.task(name="handler")(lambda: current().wait_first("first", messages=["a"], timeout="1d"))
    with pytest.raises((TimeoutError, TaskFailed), match="nothing arrived in time"):
        handler.using(retry=ONCE).apply()


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda task: task.wait_first("it", timeout=1), "wait_first 'it' waits for nothing"),
        (lambda task: task.wait_first("it", messages=["a"], topics=["a"]), "wait_first 'it' lists 'a' twice"),
        (lambda task: task.wait_first("it", messages="ab"), "messages of wait_first 'it' is 'ab': pass a list"),
        (lambda task: task.wait_first("it", messages=["a"], timeout="soon"), "timeout of wait_first 'it' 'soon'"),
        (lambda task: task.wait_first("it", children=["a"]), "pass wait_first 'it' a handle"),
        (lambda task: task.wait_first("it", messages=["a"], until=datetime.now(UTC), timeout=1), "'it' has both"),
        (lambda task: [task.wait_first("it", messages=["sent"]) for _ in "ab"], "wait_first 'it' is used twice"),
        (lambda task: task.using(timeout=-1).checkpoint("it", pytest.fail), "timeout of checkpoint 'it' -1"),
    ],
)
def test_bad_call_fails_the_task_and_is_named(app, call, error):
    with Sandbox(app):
        handle = app.task(name="handler")(lambda: call(current())).enqueue()
        handle.send("sent", True)
        with pytest.raises(TaskFailed, match=error):
            handle.result()
        assert handle.info().attempt == 1


def test_safe_forms_need_no_private_names_of_asyncio(app, monkeypatch):
    def get_public(target, name, default=None):
        return default if name.startswith("_") else getattr(target, name, default)

    monkeypatch.setattr(asyncio_internals, "getattr", get_public, raising=False)
    monkeypatch.setattr(asyncio_internals, "hasattr", lambda *args: get_public(*args) is not None, raising=False)

    @app.task
    async def order() -> str:
        task = current()
        with pytest.raises(TimeoutError):
            await task.using(timeout=0.01).acheckpoint("first", hang, [])
        await task.asleep("pause", "1h")
        return await task.await_first("decision", messages=["yes", "no"])

    with Sandbox(app, replay=True) as tasks:
        handle = order.enqueue()
        tasks.run("2h")
        handle.send("no", True)
        assert handle.result() == "no"


# ── unsafe forms ──


async def _step() -> None:
    await current().acheckpoint("first", asyncio.sleep, 0)


async def _timeout() -> None:
    async with asyncio.timeout(100):
        await _step()


async def _overdue_timeout() -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await current().acheckpoint("first", hang, [])


async def _wait_for() -> None:
    await asyncio.wait_for(current().asleep("first", 1), 100)


async def _race() -> None:
    await asyncio.wait([asyncio.create_task(_step())], return_when=asyncio.FIRST_COMPLETED)


async def _wait_with_timeout() -> None:
    await asyncio.wait([asyncio.create_task(_step())], timeout=100)


async def _cancellation() -> None:
    listener = asyncio.create_task(current().areceive("first"))
    await current().acheckpoint("work", asyncio.sleep, 0.01)
    listener.cancel()
    await asyncio.wait([listener])


@pytest.mark.parametrize("form", [_timeout, _overdue_timeout, _wait_for, _race, _wait_with_timeout, _cancellation])
def test_unsafe_form_fails_the_task(app, form):
    calls = []

    @app.task
    async def handler() -> None:
        await form()
        await current().acheckpoint("next", calls.append, "next")

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1h", raise_errors=False)
        info = handle.info()
    text = info.error
    assert "'first'" in text
    assert "unsafe" in text
    assert "timeout=" in text
    assert (info.state, calls) == (TaskState.FAILED, [])


def test_compensation_waits_for_the_cancelled_steps_of_a_task_group(app, caplog):
    events = []

    async def flight() -> None:
        await asyncio.sleep(0.01)
        raise ValueError("sold out")

    async def hotel() -> None:
        while not events:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)
        events.append("hotel")

    @app.task
    async def trip() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                for book in (hotel, flight):
                    group.create_task(current().acheckpoint(book.__name__, book))
        except* ValueError:
            events.append("failed")
            await current().acheckpoint("undo", events.append, "undo")

    with Sandbox(app):
        trip.enqueue().result()
    assert events == ["failed", "hotel", "undo"]
    assert "unsafe" not in caplog.text


async def _gather() -> None:
    await asyncio.gather(current().areceive("north"), current().areceive("south"))


async def _wait_in_a_step() -> None:
    await current().acheckpoint("outer", current().areceive, "north")


@pytest.mark.parametrize("wait", [_gather, _wait_in_a_step])
def test_suspension_is_no_cancellation(app, wait):
    errors = []

    @app.task
    async def order() -> None:
        try:
            await wait()
        except BaseException as error:
            errors.append(type(error).__name__)
            raise

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run()
        for name in ("north", "south"):
            handle.send(name, True)
        handle.result()
    assert errors == ["Suspended"]


def test_step_that_a_cancellation_skips_is_named(app, caplog):
    @app.task
    def train() -> None:
        try:
            current().checkpoint("job", app.handle(current().task_id).cancel)
        finally:
            current().checkpoint("give-back", pytest.fail)

    with Sandbox(app) as tasks, caplog.at_level(logging.WARNING):
        handle = train.enqueue()
        tasks.run()
        assert "checkpoint 'give-back' is skipped" in caplog.text
        assert "'give-back' is skipped" in app.why(handle.id)


# ── stored exceptions and retries ──


class _SdkObject(dict):
    __getattr__ = dict.__getitem__


def _fail_with_details() -> None:
    error = subprocess.CalledProcessError(1, "convert", stderr="start\n" + "line\n" * 100_000)
    error.request = SimpleNamespace(method="POST", url="https://user:secret@example.com/pay?key=secret")
    error.details = _SdkObject(card=_SdkObject(decline_code="expired"))
    raise error


def test_stored_exception_keeps_its_request_nested_data_and_the_beginning_of_long_text(app):
    @app.task
    def order() -> list:
        try:
            current().checkpoint("pay", _fail_with_details)
        except subprocess.CalledProcessError as error:
            current().sleep("cool-off", 2)
            request = error.request
            return [
                error.stderr[:10],
                request.method,
                str(request.url),
                request.url.scheme,
                request.url.host,
                error.details.card.decline_code,
            ]
        return []

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run("1m")
        assert handle.result() == ["start\nline", "POST", "https://example.com", "https", "example.com", "expired"]


def test_one_retry_repairs_all_children_of_a_gather(app):
    outage = [True]

    @app.task(retry=ONCE)
    def pay(seller: int) -> int:
        if outage:
            raise ConnectionError("the bank is down")
        return seller

    @app.task(retry=ONCE)
    async def payouts() -> list[int]:
        children = [await current().aspawn(f"pay-{seller}", pay.message(seller)) for seller in range(4)]
        return await asyncio.gather(*map(current().aresult, children))

    with Sandbox(app) as tasks:
        handle = payouts.enqueue()
        tasks.run("1h", raise_errors=False)
        outage.clear()
        handle.retry()
        assert handle.result() == [0, 1, 2, 3]


def test_retry_from_a_checkpoint_is_rejected_if_a_cursor_has_passed_it(app):
    bills, price_lists = [], []

    def bill(month: int) -> None:
        if month == 3 and not price_lists:
            raise Dead("the price list is wrong")
        bills.append(month)

    @app.task
    def biller() -> None:
        for month in range(current().cursor("month", default=1), 4):
            current().checkpoint(f"bill-{month}", bill, month)
            current().advance("month", month + 1)

    with Sandbox(app) as tasks:
        handle = biller.enqueue()
        tasks.run(raise_errors=False)
        price_lists.append("fixed")
        with pytest.raises(InvalidArgument, match=r"cursor 'month' .* has moved since 'bill-2'"):
            handle.retry(from_checkpoint="bill-2")
        handle.retry(from_checkpoint="month")
        handle.result()
    assert bills == [1, 2, 2, 3]
