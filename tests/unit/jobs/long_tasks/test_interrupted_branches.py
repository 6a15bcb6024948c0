"""The branches of a coroutine when its handler ends, its worker stops, a sibling fails or a semaphore reorders them."""

import asyncio
import time
from contextlib import closing

import pytest

from taskmq import App, Retry, current
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._worker.execution.executor import Executor
from taskmq.outcome import Ack, Defer
from tests.system.simulation.patches import simulate
from tests.unit.jobs.long_tasks.harness import Harness


@pytest.fixture
def run_attempts(tmp_path, slow_handler_thread):
    """Return a function that runs a task to its end in simulated time, and returns the outcomes of its attempts."""

    def run(handler, **options):
        with simulate(seed=0), closing(Harness("memory", tmp_path)) as harness:
            store, outcomes = harness.store, []
            del store.save_checkpoints, store.enqueue  # remove the points of interruption
            harness.app.task(name="handler", **options)(handler).enqueue()
            while claimed := store.claim(Claim(queues=["default"], limit=1, worker="w", lease=10**9)).deliveries:
                outcomes.append(Executor(harness.app, harness.loop).run(claimed[0]))
                store.settle(Settle(items=[Settlement(claimed[0], outcomes[-1], 0)]))
                harness.clock.advance(3600)
            return outcomes

    return run


@pytest.mark.parametrize("listener", ["branch", "coroutine step", "plain step"])
def test_wait_does_not_suspend_a_handler_that_has_returned(run_attempts, listener):
    branches = []

    async def alisten():
        await asyncio.sleep(2)
        await current().areceive("stop")

    def listen():
        time.sleep(2)
        current().receive("stop")

    async def handler():
        task, function = current(), listen if listener == "plain step" else alisten
        call = task.areceive("stop") if listener == "branch" else task.acheckpoint("listen", function)
        branches.append(asyncio.gather(call, return_exceptions=True))
        await task.acheckpoint("charge", asyncio.sleep, 0.1)
        return 7

    assert run_attempts(handler) == [Ack(b"7")]


async def pay(payments, name, seconds=0.1):
    await asyncio.sleep(seconds)
    payments.append(name)


@pytest.mark.parametrize("timer", ["step", "cancel"])
@pytest.mark.parametrize("then", ["return", "step", "cursor", "wait"])
def test_shutdown_causes_no_timeout(run_attempts, timer, then):
    payments = []

    async def pay_during_shutdown():
        await pay(payments, "first")
        current()._runtime.draining = True

    async def pay_first(task):
        await task.acheckpoint("first", pay_during_shutdown)
        if then == "step":
            await task.acheckpoint("receipt", str)
        elif then == "cursor":
            await task.aadvance("payments", 1)
        elif then == "wait":
            await task.asleep("pause", 0)

    async def charge(task):
        try:
            if timer == "step":
                await task.using(timeout=5).acheckpoint("limited", pay_first, task)
            else:
                await asyncio.wait([branch := asyncio.create_task(pay_first(task))], timeout=5)
                if branch.cancel():
                    raise TimeoutError
        except TimeoutError:
            await task.acheckpoint("second", pay, payments, "second")

    async def handler():
        await asyncio.gather(charge(current()), current().acheckpoint("invoice", pay, payments, "invoice", 8))

    assert (run_attempts(handler), payments) == ([Defer(0), Ack()], ["first", "invoice"])


@pytest.mark.parametrize("pool", ["gather", "as_completed", "queue"])
@pytest.mark.parametrize(
    ("direction", "later_size", "has_ticker", "max_seconds"), [(-1, 3, False, 1), (1, 1, False, 4), (-1, 3, True, 31)]
)
def test_replay_in_another_order_waits_at_most_once(run_attempts, pool, direction, later_size, has_ticker, max_seconds):
    payments, durations = [], []

    async def handler():
        task, began_at = current(), time.monotonic()
        sellers, size = (range(20)[::direction], later_size) if durations else (range(20), 3)
        semaphore, queue = asyncio.Semaphore(size), asyncio.Queue(2)

        async def pay_seller(seller):
            async with semaphore:
                await task.acheckpoint(f"pay-{seller}", pay, payments, seller, 1 - seller % 3 / 4)

        async def consume():
            while True:
                await pay_seller(await queue.get())
                queue.task_done()

        branches = [asyncio.create_task(asyncio.sleep(3600))] if has_ticker else []
        if pool == "gather":
            await asyncio.gather(*map(pay_seller, sellers))
        elif pool == "as_completed":
            for payment in asyncio.as_completed([asyncio.create_task(pay_seller(seller)) for seller in sellers]):
                await payment
        else:
            branches += [asyncio.create_task(consume()) for _ in range(size)]
            for seller in sellers:
                await queue.put(seller)
            await queue.join()
        for branch in branches:
            branch.cancel()
        durations.append(time.monotonic() - began_at)
        await task.asleep("sign-off", 60)

    assert (run_attempts(handler)[1:], sorted(payments)) == ([Ack()], list(range(20)))
    assert durations[1] < max_seconds


@pytest.mark.parametrize("join", ["gather", "group"])
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("wrapper", ["handler", "step", "timeout"])
def test_sibling_behind_a_semaphore_is_no_compensation(run_attempts, join, size, wrapper):
    payments, errors = [], [ConnectionError()]

    async def transfer(seller):
        await asyncio.sleep(0.1)
        if seller == 4 and errors:
            raise errors.pop()
        payments.append(seller)

    async def pay_seller(semaphore, seller):
        async with semaphore:
            task = current().using(timeout=10) if wrapper == "timeout" else current()
            await task.acheckpoint(f"pay-{seller}", transfer, seller)

    async def pay_all():
        semaphore = asyncio.Semaphore(size)
        if join == "gather":
            await asyncio.gather(*(pay_seller(semaphore, seller) for seller in range(12)))
            return
        async with asyncio.TaskGroup() as group:
            for seller in range(12):
                group.create_task(pay_seller(semaphore, seller))

    async def handler():
        await (current().acheckpoint("all", pay_all) if wrapper == "step" else pay_all())

    assert (run_attempts(handler)[1:], sorted(payments)) == ([Ack()], list(range(12)))


def exporter(calls):
    """Return a handler whose first step hangs once, and is followed by a clean-up."""

    async def upload():
        calls.append("upload")
        await asyncio.sleep(60 * (len(calls) == 1))

    async def export():
        try:
            await current().acheckpoint("upload", upload)
        finally:
            await current().acheckpoint("clean", calls.append, "clean")

    return export


def test_error_names_the_step_that_a_soft_timeout_and_a_clean_up_have_made_final(run_attempts):
    outcomes = run_attempts(exporter([]), soft_timeout=3, retry=Retry(max_attempts=2))
    assert "try_again('upload')" in outcomes[-1].error


@pytest.mark.simulated
@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_no_step_starts_after_the_timeout_of_a_coroutine(pool):
    calls, app = [], App("memory://")
    handle = app.task(name="export", timeout=3)(exporter(calls)).enqueue()
    with app, app.worker(pool=pool):
        handle.result(30)
        assert "timeout of 3 s" in handle.info().attempts[0].error
    assert calls == ["upload", "upload", "clean"]
