"""Orders and limits on concurrency cover the threads of a coroutine, and a cancelled coroutine can clean up."""

import asyncio
import concurrent.futures
import math
import multiprocessing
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

    with App("memory://", grace=0.5, lease=1.5, queues={"default": queue or QueueConfig(on_dead="continue")}) as app:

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


@POOLS
@pytest.mark.parametrize(("timeout", "wait_end"), [(5, 5), (None, 61)])
@pytest.mark.parametrize("raises", [False, True])
def test_handler_that_ends_by_itself_waits_for_its_threads_until_its_timeout(pool, timeout, wait_end, raises, caplog):
    with App("memory://", queues={"default": QueueConfig(on_dead="continue")}) as app:

        @app.task(name="collect", ordered_by="device-7", retry=ONCE, timeout=timeout)
        async def collect(seconds: float):
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(time.sleep, seconds), 1)
            if raises:
                raise ConnectionError("the device is offline")

        first, second = collect.enqueue(70), collect.enqueue(0)
        with app.worker(pool=pool):
            time.sleep(wait_end - 0.5)
            assert (first.state(), second.state()) == (TaskState.RUNNING, TaskState.QUEUED)
            assert ("raised ConnectionError: the device is offline" in caplog.text) == raises
            assert "calls in other threads" in app.why(first.id)
            assert any(first.id in finding.text and "other threads" in finding.text for finding in app.doctor())
            time.sleep(1)
            assert first.state() == second.state() == (TaskState.FAILED if raises else TaskState.SUCCEEDED)
            assert first.info().error == ("ConnectionError: the device is offline" if raises else None)
            assert not any(finding.check == "waits" for finding in app.doctor())
            time.sleep(70)


@pytest.mark.parametrize("route", ["to_thread", "step"])
def test_stopped_handler_waits_for_its_thread_beyond_a_minute_and_why_says_so(route):
    with App("memory://") as app:

        @app.task(name="save", ordered_by="user-7", retry=ONCE, timeout=1)
        async def save():
            await ROUTES[route](time.sleep, 100)

        handle = save.enqueue()
        with app.worker():
            time.sleep(99)
            assert handle.state() is TaskState.RUNNING
            assert "calls in other threads" in app.why(handle.id)
            time.sleep(2)
            assert handle.state() is TaskState.FAILED


@pytest.mark.real_time
@pytest.mark.parametrize("name", [name for name in concurrent.futures.__all__ if name.endswith("PoolExecutor")])
def test_coroutine_can_use_each_executor_of_the_standard_library(name):
    options = {"mp_context": multiprocessing.get_context("spawn")} if name == "ProcessPoolExecutor" else {}
    with App("memory://") as app, getattr(concurrent.futures, name)(1, **options) as executor:

        @app.task(name="compute", retry=ONCE)
        async def compute() -> int:
            return await asyncio.get_running_loop().run_in_executor(executor, math.factorial, 5)

        with app.worker():
            assert compute.enqueue().result(60) == 120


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
