"""An asyncio timeout cannot end the wait of a suspended task, so it fails the task."""

import asyncio

import pytest

from taskmq import TaskFailed, current
from taskmq.testing import Sandbox


async def with_timeout(awaitable, seconds):
    async with asyncio.timeout(seconds):
        return await awaitable


async def in_branch(awaitable, seconds):
    return (await asyncio.gather(asyncio.wait_for(awaitable, seconds)))[0]


async def around_gather(awaitable, seconds):
    return (await with_timeout(asyncio.gather(awaitable), seconds))[0]


ERROR = "an asyncio timeout surrounds"


@pytest.mark.parametrize("limit", [asyncio.wait_for, with_timeout, in_branch, around_gather])
@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_timeout_around_an_endless_wait_fails_the_task(app, limit, pool):
    @app.task
    async def handler():
        return await limit(current().areceive("approval"), 3600)

    with app.worker(pool=pool):
        handle = handler.enqueue()
        with pytest.raises(TaskFailed, match=f"{ERROR} receive 'approval'"):
            handle.result(timeout=30)
        assert handle.info().attempt == 1


def test_timeout_around_the_whole_handler_fails_the_task(app):
    @app.task
    async def handler():
        async with asyncio.timeout(600):
            return await current().areceive("approval")

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run(raise_errors=False)
        assert (handle.state(), ERROR in handle.info().error) == ("FAILED", True)


def test_other_timeouts_are_not_reported(app, caplog):
    @app.task(timeout="10m")
    async def handler():
        task = current()
        async with asyncio.timeout(600) as finished_scope:
            await asyncio.sleep(0)
        first = await task.areceive("first", timeout="3d")
        return first, await task.areceive("second"), finished_scope.expired()

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        for name in ("first", "second"):
            tasks.run("1d")
            handle.send(name, name)
        assert handle.result() == ["first", "second", False]
    assert ERROR not in caplog.text
