"""Handlers that wait for other tasks or for their worker: errors, warnings and supported cases."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App, Retry
from taskmq.client import Client, Credentials
from tests.support.signals import TIMEOUT

pytestmark = pytest.mark.simulated

MakeSite = Callable[..., Any]
ONCE = Retry(max_attempts=1)


@pytest.mark.parametrize("call", ["drain", "stop", "join", "client"])
@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_blocking_call_in_coroutine_raises(site: MakeSite, pool: str, call: str) -> None:
    """A coroutine that would block on a worker or on a server's long poll gets an error immediately."""
    app: App = site().app
    token = "tmq_" + "0" * 16 + "_" + "a" * 43

    @app.task(retry=ONCE)
    async def blocks() -> None:
        if call == "client":
            with Client("http://127.0.0.1:9", Credentials(token=token)) as client:
                client.get_task("0" * 32, wait=5)
        getattr(worker, call)()

    handle = blocks.enqueue()
    worker = app.worker(pool=pool)  # named before the handler runs, which asks for it
    with worker:
        worker.drain(TIMEOUT)
    assert "would stop the worker's event loop" in (app.get(handle.id).error or "")


def test_finished_result_is_readable_in_coroutine(site: MakeSite) -> None:
    app: App = site().app

    @app.task
    def child() -> int:
        return 1

    @app.task(retry=ONCE)
    async def parent() -> int:
        handle = await child.aenqueue()
        return await handle.aresult(timeout=TIMEOUT) + handle.result(timeout=0)

    handle = parent.enqueue()
    with app.worker(pool="asyncio") as worker:
        assert worker.drain(TIMEOUT)
    assert handle.result(timeout=1) == 2


@pytest.mark.parametrize("own_loop", [False, True])
def test_wait_without_a_timeout_is_rejected_in_a_queue_of_the_same_worker(site: MakeSite, own_loop: bool) -> None:
    """A function may wait for another worker's task, also on a private event loop."""
    app: App = site().app
    other_worker = app.worker(queues=["there"])

    async def waits(queue: str) -> int:
        return int(child.using(queue=queue).enqueue().result())

    @app.task
    def child() -> int:
        return 1

    @app.task(retry=ONCE)
    def parent(queue: str) -> int:
        return asyncio.run(waits(queue)) if own_loop else int(child.using(queue=queue).enqueue().result())

    allowed, rejected = parent.enqueue("there"), parent.enqueue("default")
    with other_worker, app.worker(queues=["default"], concurrency=4) as worker:
        assert allowed.result(timeout=TIMEOUT) == 1
        assert worker.drain(TIMEOUT)
    assert "a task in queue default, which its own worker serves" in app.get(rejected.id).error
