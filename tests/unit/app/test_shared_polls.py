"""All callers that await results share one poll, and none affects another."""

import asyncio
import time

import pytest

from taskmq import App, TransportUnavailable

pytestmark = pytest.mark.simulated


def test_waiters_share_a_poll_that_survives_a_failure_and_a_cancelled_waiter(tmp_path, monkeypatch):
    app, polls = App(f"sqlite:///{tmp_path}/tasks.db"), []

    @app.task(name="slow")
    async def slow(number: int) -> int:
        await asyncio.sleep(1)
        return number

    read_states = app.store.undisturbed_ids

    def read_or_fail(task_ids):
        polls.append(len(task_ids))
        if len(polls) == 5:
            raise TransportUnavailable("the store is restarting")
        return read_states(task_ids)

    async def wait_for_all():
        waiters = [asyncio.create_task(slow.enqueue(number).aresult()) for number in range(20)]
        await asyncio.sleep(0.5)
        waiters[0].cancel()
        return await asyncio.gather(*waiters[1:])

    monkeypatch.setattr(app.store, "undisturbed_ids", read_or_fail)
    with app, app.worker(concurrency=20):
        began = time.monotonic()
        assert asyncio.run(wait_for_all()) == list(range(1, 20))
        assert time.monotonic() - began < 1.2
    assert max(polls) == 20
    assert len(polls) < 150
