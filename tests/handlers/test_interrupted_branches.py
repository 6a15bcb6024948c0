"""The branches of a coroutine when its handler ends, its worker stops, a sibling fails or a semaphore reorders them."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

import pytest

from taskmq import current
from taskmq.outcome import Ack
from taskmq.transport.base import Reserve, Settle, Settlement
from taskmq.worker.execution import long_tasks
from taskmq.worker.execution.executor import Executor
from tests.handlers.test_replay_rule import Harness
from tests.simulation.patches import simulate


@pytest.fixture
def run_attempts(tmp_path):
    """Return a function that runs a task to its end in simulated time, and returns the outcomes of its attempts."""

    def run(handler, **options):
        with simulate(seed=0), closing(Harness("memory", tmp_path)) as harness:
            store, outcomes = harness.store, []
            del store.save_checkpoints, store.publish  # remove the points of interruption
            harness.app.task(name="handler", **options)(handler).enqueue()
            while claimed := store.reserve(Reserve(queues=["default"], limit=1, worker="w", lease=10**9)).deliveries:
                outcomes.append(Executor(harness.app, harness.loop).run(claimed[0]))
                store.settle(Settle(items=[Settlement(claimed[0], outcomes[-1], 0)]))
                harness.clock.advance(3600)
            return outcomes

    return run


@pytest.fixture(autouse=True)
def _slow_handler_thread(monkeypatch):
    """Let the event loop run between the end of a coroutine and the end of its attempt, as on a busy worker."""
    end_attempt = long_tasks.end_attempt
    monkeypatch.setattr(long_tasks, "end_attempt", lambda *args: time.sleep(0.5) or end_attempt(*args))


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
