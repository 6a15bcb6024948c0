"""An asyncio timeout around a wait still expires after the task is suspended."""

from __future__ import annotations

import asyncio

import pytest

from taskmq import App, TaskState, current
from taskmq.testing import Sandbox
from tests.support.waiting import until


@pytest.fixture
def app():
    with App("memory://") as app:
        yield app


async def with_timeout(awaitable, seconds):
    async with asyncio.timeout(seconds):
        return await awaitable


async def in_branch(awaitable, seconds):
    return (await asyncio.gather(asyncio.wait_for(awaitable, seconds)))[0]


LIMITS = [asyncio.wait_for, with_timeout, in_branch]


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("kind", ["message", "topic", "child"])
def test_wait_times_out_in_every_later_run(app, limit, kind):
    child = app.task(name="child")(lambda: None)

    @app.task
    async def handler():
        task = current()
        if kind == "child":
            wait = task.aresult(await task.aspawn("child", child.using(delay="3h").message()))
        else:
            wait = task.areceive("approval", topic="chat" if kind == "topic" else None)
        try:
            await limit(wait, 3600)
        except TimeoutError:
            await task.asleep("cool-off", "5h")
            return "timed out"

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("50m")
        assert "cool-off" not in handle.status().waiting_for
        tasks.run("20m")
        assert "cool-off" in handle.status().waiting_for
        handle.post("chat", "late")
        tasks.run("6h")
        assert handle.result() == "timed out"


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_worker_stores_the_timeout_and_delivers_a_message_in_time(app, limit, pool):
    @app.task
    async def handler():
        return await limit(current().areceive("approval"), 3600)

    with app.worker(pool=pool):
        handle = handler.enqueue()
        until(lambda: handle.state() is TaskState.RETRYING)
        assert handle.checkpoints()[0].until is not None
        handle.send("approval", "yes")
        assert handle.result(timeout=30) == "yes"


def test_other_timeouts_do_not_limit_a_wait(app):
    @app.task(timeout="10m")
    async def handler():
        task = current()
        async with asyncio.timeout(600) as finished_scope:
            await task.asleep("sleep", "1h")
            first = await task.areceive("first", timeout="3d")
        return first, await task.areceive("second"), finished_scope.expired()

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        for name in ("first", "second"):
            tasks.run("1d")
            handle.send(name, name)
        assert handle.result() == ["first", "second", False]


def test_timeout_around_gather_is_reported(app, caplog):
    @app.task
    async def handler():
        await asyncio.wait_for(asyncio.gather(current().areceive("a"), current().areceive("b")), 3600)

    @app.task
    async def scoped_handler():
        await with_timeout(asyncio.gather(current().areceive("a"), current().areceive("b")), 3600)

    with Sandbox(app) as tasks:
        handles = [handler.enqueue(), scoped_handler.enqueue()]
        tasks.run()
    for handle in handles:
        assert f"an asyncio timeout in task {handle.id} may never expire" in caplog.text
