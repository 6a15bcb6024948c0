"""``async def`` hooks are awaited in order, on their handlers' event loop."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App
from taskmq._model.message import Message
from tests.support.signals import TIMEOUT

pytestmark = pytest.mark.simulated

MakeSite = Callable[..., Any]


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
def test_worker_hooks_share_loop_with_handlers(site: MakeSite, pool: str) -> None:
    """What worker_start opens on the loop is there for every handler, and open until worker_stop has closed it."""
    app: App = site().app
    events: list[str] = []
    client: asyncio.Queue[str]

    @app.on("worker_start")
    async def connect(_: object) -> None:
        nonlocal client
        await asyncio.sleep(0)
        client = asyncio.Queue()
        client.put_nowait("connection")
        events.append("open")

    @app.on("worker_start")
    def after(_: object) -> None:
        events.append("started")

    @app.on("worker_stop")
    async def close(_: object) -> None:
        await client.get()
        events.append("closed")

    @app.task
    async def use() -> str:
        connection = await client.get()
        await asyncio.sleep(0)
        client.put_nowait(connection)
        return connection

    handles = [use.enqueue() for _ in range(3)]
    with app.worker(pool=pool) as worker:
        assert events == ["open", "started"]
        assert worker.drain(TIMEOUT)
    assert [handle.result(timeout=1) for handle in handles] == ["connection"] * 3
    assert events == ["open", "started", "closed"]


def test_a_hook_of_enqueue_is_awaited_wherever_it_is_called(site: MakeSite) -> None:
    app: App = site().app
    seen: list[tuple[str, int]] = []

    @app.on("before_enqueue")
    async def inspect_message(message: Message) -> None:
        await asyncio.sleep(0)
        seen.append((message.handler, sum(1 for _ in app.tasks())))

    async def on_a_loop() -> None:
        app.ref("second").enqueue()
        await app.ref("third").aenqueue()

    app.ref("first").enqueue()
    asyncio.run(on_a_loop())
    assert seen == [("first", 0), ("second", 1), ("third", 2)]


@pytest.mark.parametrize("event", ["before_run", "after_run", "failed", "dead"])
@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_an_async_hook_that_fails_changes_nothing(
    site: MakeSite, caplog: pytest.LogCaptureFixture, pool: str, event: Any
) -> None:
    app: App = site().app
    called: list[str] = []

    @app.on(event)
    async def broken(*_: object) -> None:
        await asyncio.sleep(0)
        raise asyncio.CancelledError

    @app.on(event)
    def next_one(*_: object) -> None:
        called.append(event)

    @app.task
    async def fails() -> None:
        raise SystemExit(1)

    handle = fails.enqueue()
    with app.worker(pool=pool) as worker:
        assert worker.drain(TIMEOUT)
    assert (app.get(handle.id).reason, called) == ("failed", [event])
    assert f"a hook of {event} failed" in caplog.text


def test_blocked_loop_does_not_delay_shutdown(site: MakeSite, caplog: pytest.LogCaptureFixture) -> None:
    app: App = site().app
    blocked, is_finished, closed = threading.Event(), threading.Event(), list[bool]()

    @app.on("worker_stop")
    async def close(_: object) -> None:
        await asyncio.sleep(0)
        closed.append(True)

    @app.task
    async def blocks() -> None:
        blocked.set()
        is_finished.wait(3 * TIMEOUT)

    blocks.enqueue()
    worker = app.worker(pool="asyncio")
    worker.start()
    assert blocked.wait(TIMEOUT)
    worker.stop(grace=0)
    is_finished.set()
    assert closed == [True]
    assert "blocks the worker's event loop" in caplog.text
