"""Timeouts, cancellations and wake-ups of long tasks on a worker."""

import asyncio
import time
from contextlib import closing

import anyio
import pytest

from taskmq import App, Retry, SoftTimeout, TaskFailed, current
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Suspend
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.support.waiting import until

pytestmark = pytest.mark.simulated


@pytest.fixture
def app():
    with App("memory://") as app:
        yield app


def run(app, handler, timeout=20):
    with app.worker(concurrency=1):
        return handler.enqueue().result(timeout)


def test_later_run_ignores_a_timeout_that_has_become_negative(app):
    @app.task
    def offer():
        task = current()
        time_left = task.checkpoint("opened", time.time) + 4 - time.time()
        task.using(timeout=time_left).checkpoint("mail", str)
        with pytest.raises(TimeoutError):
            task.wait_first("answer", messages=["accept"], timeout=time_left)
        task.sleep("later", 1)
        return time_left

    assert run(app, offer) < 0


@pytest.mark.parametrize("is_in_branch", [False, True])
def test_step_may_follow_a_soft_timeout(app, caplog, is_in_branch):
    @app.task(soft_timeout="2s")
    async def render():
        step = current().acheckpoint("render", asyncio.sleep, 30)
        with pytest.raises(SoftTimeout):
            await (asyncio.gather(step) if is_in_branch else step)
        return await current().acheckpoint("release", str, "released")

    assert run(app, render) == "released"
    assert "unsafe" not in caplog.text


def test_step_after_a_timeout_of_anyio_is_logged(app, caplog):
    @app.task
    async def checkout():
        with anyio.move_on_after(1):
            await current().acheckpoint("first", time.sleep, 2)
        await current().acheckpoint("second", str)

    run(app, checkout)
    assert caplog.text.count("has cancelled checkpoint 'first', and the handler has continued") == 1


@pytest.mark.real_time
def test_thread_that_outlives_the_timeout_of_its_step_is_logged(app, caplog):
    async def pay():
        await asyncio.to_thread(until, lambda: "whose thread keeps running" in caplog.text)

    @app.task
    async def checkout():
        with pytest.raises(TimeoutError):
            await current().using(timeout=0.01).acheckpoint("first", pay)

    run(app, checkout)
    assert "checkpoint 'first' has timed out in asyncio.to_thread" in caplog.text


def test_message_that_a_deployment_has_added_ends_a_wait(app):
    messages = ["approve"]
    request = app.task(name="request")(lambda: current().wait_first("decision", messages=messages))
    with app.worker():
        handle = request.enqueue()
        time.sleep(2)
        handle.send("comment", 1)
        time.sleep(2)
        assert (handle.state(), handle.info().attempt) == ("RETRYING", 0)
        messages.append("withdraw")
        handle.send("withdraw", 1)
        assert handle.result(5) == "withdraw"


@pytest.mark.real_time
@pytest.mark.parametrize("store", IMPLEMENTATIONS)
def test_any_message_or_post_wakes_only_the_wait_for_the_first(store, tmp_path):
    with closing(App("memory://")) as app:
        app._store = STORES[store](FakeClock(), tmp_path)
        states = []
        for queue, key in enumerate(("first:a", "first:a", "receive:a")):
            handle = app.ref("request", queue=f"q{queue}").enqueue()
            (delivery,) = app.store.claim(Claim(queues=[handle.queue], limit=1, worker="w")).deliveries
            app.store.settle(Settle(items=[Settlement(delivery, Suspend(10**9, key=f"{key}\nmessage:approve"))]))
            (handle.send if queue else handle.post)("withdraw", 1)
            states.append(handle.state())
    assert states == ["QUEUED", "QUEUED", "RETRYING"]


def test_parent_that_uses_as_completed_frees_its_slot(app):
    quote = app.task(name="quote")(lambda number: number)

    @app.task
    async def total():
        children = [await current().aspawn(f"quote-{number}", quote.message(number)) for number in range(4)]
        return sum([await result for result in asyncio.as_completed(map(current().aresult, children))])

    assert run(app, total) == 6


@pytest.mark.parametrize("has_own_step", [False, True])
def test_cursor_resumes_immediately_alongside_a_background_task(app, has_own_step):
    failing_pages, copies = {2, 4, 5}, []

    async def copy(part, page):
        if part == "files" and page in failing_pages:
            failing_pages.remove(page)
            raise ConnectionError
        copies.append((part, page))

    async def report():
        await asyncio.sleep(3600)

    @app.task
    async def migrate():
        task, ticker = current(), asyncio.create_task(report())
        try:
            if has_own_step:
                await task.acheckpoint("prepare", str)
            for page in range(await task.acursor("page", 0), 7):
                await asyncio.gather(
                    *(task.acheckpoint(f"{part}-{page}", copy, part, page) for part in ("rows", "files"))
                )
                await task.aadvance("page", page + 1)
        finally:
            ticker.cancel()

    run(app, migrate)
    assert len(copies) == len(set(copies)) == 14


def test_cursor_does_not_skip_the_step_of_a_background_task(app):
    runs = []

    async def audit():
        await asyncio.sleep(1.5)
        runs[-1].append(await current().acheckpoint("audit", str, "audit"))

    @app.task
    async def migrate():
        runs.append([])
        task, auditor = current(), asyncio.create_task(audit())
        for page in range(await task.acursor("page", 0), 4):
            await task.acheckpoint(f"page-{page}", asyncio.sleep, 1)
            await task.aadvance("page", page + 1)
        runs[-1].append(await task.acheckpoint("finish", str, "finish"))
        await auditor
        await task.asleep("pause", 1)

    run(app, migrate)
    assert runs == [["audit", "finish"]] * 2


def test_error_names_the_own_retries_that_a_throttled_gather_needs(app):
    calls, options = [], {}

    async def pay(person):
        await asyncio.sleep(0.1)
        calls.append(person)
        if calls == [0]:
            raise ConnectionError

    @app.task(retry=Retry(max_attempts=3))
    async def payroll():
        semaphore = asyncio.Semaphore(1)

        async def pay_in_turn(person):
            async with semaphore:
                await current().using(**options).acheckpoint(f"pay-{person}", pay, person)

        for error in filter(None, await asyncio.gather(*map(pay_in_turn, range(3)), return_exceptions=True)):
            raise error

    with pytest.raises(TaskFailed, match=r"using\(retry=…\)"):
        run(app, payroll)
    calls.clear()
    options["retry"] = Retry(max_attempts=3)
    run(app, payroll)
    assert calls == [0, 0, 1, 2]
