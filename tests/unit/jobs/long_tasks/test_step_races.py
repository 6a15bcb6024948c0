"""Concurrent steps finish in the same order in every run of a handler."""

import asyncio
from contextlib import suppress

import pytest

from taskmq import TaskState, current
from taskmq.testing import Sandbox


async def finish(gate=None, error=None):
    if gate is not None:
        await gate.wait()
    if error is not None:
        raise error


async def name_of_first(branches):
    """Decide a race with ``as_completed``, which taskmq does not reject, unlike ``asyncio.wait``."""
    with suppress(OSError, ValueError):
        await next(asyncio.as_completed(branches))
    return next(branch.get_name() for branch in branches if branch.done())


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize("loser_fails", [False, True])
@pytest.mark.parametrize("winner", ["step", "failure", "message"])
def test_race_with_a_step_has_the_same_winner_in_every_run(app, winner, loser_fails, replay):
    payments = []

    @app.task
    async def handler():
        task, gate = current(), asyncio.Event()
        if winner == "message":
            fast_call = task.areceive("fast")
        else:
            fast_call = task.acheckpoint("fast", finish, error=OSError() if winner == "failure" else None)
        if replay:  # a hand-back waits for the running steps
            gate.set()
        slow_call = task.acheckpoint("slow", finish, gate, ValueError() if loser_fails else None)
        branches = [asyncio.create_task(slow_call, name="slow"), asyncio.create_task(fast_call, name="fast")]
        outcomes = asyncio.gather(*branches, return_exceptions=True)  # also retrieves errors after a hand-back
        name = await name_of_first(branches)
        await task.acheckpoint(f"pay-{name}", payments.append, name)
        gate.set()
        await outcomes
        await task.asleep("first", "1h")
        await task.asleep("second", "1h")

    with Sandbox(app, replay=replay) as tasks:
        handle = handler.enqueue()
        handle.send("fast")
        tasks.run("3h")
        assert handle.state() is TaskState.SUCCEEDED
        assert len(payments) == 1 if replay else payments == ["fast"]


def test_gather_raises_the_same_failure_in_every_run(app):
    refunds = []

    @app.task
    async def handler():
        task, gate = current(), asyncio.Event()
        hotel = asyncio.create_task(task.acheckpoint("hotel", finish, gate, OSError("hotel")))
        try:
            await asyncio.gather(hotel, task.acheckpoint("flight", finish, error=OSError("flight")))
        except OSError as error:
            await task.acheckpoint(f"refund-{error}", refunds.append, str(error))
        gate.set()
        await asyncio.gather(hotel, return_exceptions=True)
        await task.asleep("later", "1h")

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("2h")
        assert (handle.state(), refunds) == (TaskState.SUCCEEDED, ["flight"])


def test_step_that_was_stored_first_wins_after_a_hand_back(app):
    @app.task
    async def handler():
        task, slow_started = current(), asyncio.Event()

        async def slow():
            slow_started.set()
            while not await asyncio.to_thread(app.handle(task.task_id).checkpoints):  # noqa: ASYNC110
                await asyncio.sleep(0.001)

        branches = [
            asyncio.create_task(task.acheckpoint("slow", slow), name="slow"),
            asyncio.create_task(task.acheckpoint("fast", finish, slow_started), name="fast"),
        ]
        return await name_of_first(branches)

    with Sandbox(app, replay=True):
        assert handler.enqueue().result() == "fast"
