"""Orders and limits on concurrency cover the threads of a coroutine, and a cancelled coroutine can clean up."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async

from taskmq import App, Limit, Partition, QueueConfig, Retry, TaskState, current

pytestmark = pytest.mark.simulated

POOLS = pytest.mark.parametrize("pool", ["threads", "asyncio"])
ONCE = Retry(max_attempts=1)


async def in_own_executor(function, *args):
    executor = ThreadPoolExecutor(1)
    try:
        await asyncio.get_running_loop().run_in_executor(executor, function, *args)
    finally:
        executor.shutdown(wait=False)


ROUTES = {
    "to_thread": asyncio.to_thread,
    "run_in_executor": in_own_executor,
    "sync_to_async": lambda function, *args: sync_to_async(function, thread_sensitive=False)(*args),
    "step": lambda function, *args: current().acheckpoint("save", function, *args),
    "async step": lambda function, *args: current().acheckpoint("save", asyncio.to_thread, function, *args),
}


def saved_addresses(call, pool="threads", *, cancels=False, queue=None, **options):
    """Run a task whose thread takes 4 s and then a quick one, and return the sequence of their writes."""
    addresses = []

    def save(address):
        time.sleep(4 if address == "old" else 0)
        addresses.append(address)

    with App("memory://", grace=0.5, lease=1.5, queues={"default": queue or QueueConfig()}) as app:

        @app.task(name="set_address", retry=ONCE, **options)
        async def set_address(address: str):
            await call(save, address)

        with app.worker(pool=pool, concurrency=2):
            first = set_address.enqueue("old")
            time.sleep(1)
            if cancels:
                first.cancel()
            set_address.enqueue("new")
            time.sleep(4)
    return addresses


@POOLS
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("cancels", [False, True])
def test_order_waits_for_the_thread_of_a_stopped_coroutine(pool, route, cancels):
    options = {"ordered_by": "user-7", "cancels": cancels} | ({} if cancels else {"timeout": 0.5})
    assert saved_addresses(ROUTES[route], pool, **options) == ["old", "new"]


@pytest.mark.parametrize(
    ("options", "waits"),
    [
        ({"limit": Limit("crm", 1)}, True),
        ({"partition": Partition("acme", max_running=1)}, True),
        ({"queue": QueueConfig(max_running=1)}, True),
        ({"queue": QueueConfig(partition_max_running=1), "partition": "acme"}, True),
        ({"limit": Limit("crm", rate="100/s")}, False),
        ({"partition": "acme"}, False),
        ({}, False),
    ],
)
def test_only_a_limit_on_concurrency_prolongs_the_attempt(options, waits, caplog):
    assert saved_addresses(asyncio.to_thread, timeout=0.5, **options) == (["old", "new"] if waits else ["new", "old"])
    assert ("keeps its order and limits" in caplog.text) == waits


def test_order_waits_for_a_thread_that_the_handler_has_given_up():
    async def give_up(function, *args):
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread(function, *args), 0.5)

    assert saved_addresses(give_up, ordered_by="user-7") == ["old", "new"]


def test_success_does_not_wait_for_a_call_that_it_has_left_in_the_background():
    async def start(function, *args):
        asyncio.get_running_loop().run_in_executor(None, function, *args)

    assert saved_addresses(start, ordered_by="user-7") == ["new", "old"]


@POOLS
@pytest.mark.parametrize(("cleanup_time", "stop_time"), [(2, 3), (100, 4)])
def test_shutdown_gives_a_coroutine_three_seconds_to_clean_up(pool, cleanup_time, stop_time):
    events = []
    with App("memory://") as app:

        @app.task(name="render")
        async def render():
            try:
                await asyncio.sleep(1000)
            finally:
                await asyncio.sleep(cleanup_time)
                events.append("freed")

        handle = render.enqueue()
        with app.worker(pool=pool, grace=1) as worker:
            time.sleep(1)
            started_at = time.monotonic()
        assert stop_time <= time.monotonic() - started_at < stop_time + 1
        assert worker.latest_end - started_at < 5.1  # 29.1 with the default grace
        assert events == (["freed"] if cleanup_time < 3 else [])
        assert (handle.state(), handle.info().attempt) == (TaskState.QUEUED, 0)
