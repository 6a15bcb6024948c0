"""A step that begins finds the requests to cancel other calls, without a scan of all calls."""

import asyncio
import time

import pytest

from taskmq import App, Retry, TaskFailed, current
from taskmq._jobs.long_tasks import callers, concurrency
from taskmq._jobs.long_tasks.entries import STEP

pytestmark = pytest.mark.simulated

BRANCH_COUNT = 150


def sleep_in_thread(seconds):
    time.sleep(seconds)


@pytest.mark.parametrize("sleep", [asyncio.sleep, sleep_in_thread], ids=["coroutines", "threads"])
def test_checks_for_cancellations_are_linear_in_the_number_of_steps(monkeypatch, sleep):
    checked_tasks = []

    def count_cancel_requests(task):
        checked_tasks.append(task)
        return task.cancelling()

    async def run_branch(index):
        await current().acheckpoint(f"fetch-{index}", sleep, 1)
        await current().acheckpoint(f"store-{index}", sleep, 1)

    monkeypatch.setattr(callers, "_count_cancel_requests", count_cancel_requests)
    with App("memory://") as app:

        @app.task
        async def crawl():
            await asyncio.gather(*map(run_branch, range(BRANCH_COUNT)))

        with app.worker():
            crawl.enqueue().result(60)
    check_count = len(checked_tasks)
    assert check_count <= 2 * BRANCH_COUNT


@pytest.mark.parametrize("sleep", [asyncio.sleep, sleep_in_thread], ids=["running", "waiting for a thread"])
def test_work_directly_after_cancelling_a_blocked_step_fails_the_task(monkeypatch, sleep):
    monkeypatch.setattr(concurrency, "MAX_THREAD_STEPS", 1)
    with App("memory://") as app:

        @app.task(retry=Retry(max_attempts=2))
        async def order():
            task = current()
            packing = asyncio.create_task(task.acheckpoint("pack", sleep_in_thread, 5))
            shipping = asyncio.create_task(task.acheckpoint("ship", sleep, 5))
            await asyncio.sleep(1)
            shipping.cancel()
            await task.acheckpoint("refund", asyncio.sleep, 0)
            await packing

        with app.worker():
            handle = order.enqueue()
            with pytest.raises(TaskFailed, match="has cancelled checkpoint 'ship' and continued"):
                handle.result(600)
        assert handle.info().attempt == 1
        assert not {STEP + "ship", STEP + "refund"} & app.store.load_checkpoints([handle.id])[0].keys()


@pytest.mark.parametrize("is_granted", [False, True])
def test_cancelled_waiter_passes_its_slot_to_the_next(is_granted):
    async def main():
        slots, names = callers.Slots(1, callers.Callers()), []

        async def use_slot(name):
            async with slots:
                names.append(name)

        async with slots:
            tasks = [asyncio.create_task(use_slot(name)) for name in "abc"]
            await asyncio.sleep(0)
            if not is_granted:
                tasks[0].cancel()
        tasks[0].cancel()
        await asyncio.wait(tasks, timeout=1)
        assert names == ["b", "c"]

    asyncio.run(main())
