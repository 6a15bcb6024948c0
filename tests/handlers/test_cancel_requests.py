"""A long task learns of a request to cancel from its own writes, long before the next heartbeat."""

from __future__ import annotations

import asyncio

import pytest

from taskmq import App, TaskState, current
from taskmq.testing.clock import FakeClock
from tests.stores import STORES
from tests.support.waiting import until


def cancel_during_a_step(app, *, is_async=False, is_last=False):
    """Cancel a task inside its first step, and return its final state and what has happened after that step."""
    events = []

    def cancel():
        app.handle(current().task_id).cancel()

    def transfer():
        current().checkpoint("first", cancel)
        if not is_last:
            current().checkpoint("pay", events.append, "paid")

    async def transfer_async():
        try:
            await current().acheckpoint("first", cancel)
            if not is_last:
                await current().acheckpoint("pay", events.append, "paid")
        except asyncio.CancelledError:
            events.append("CancelledError")
            raise

    handle = app.task(name="transfer")(transfer_async if is_async else transfer).enqueue()
    with app.worker():
        until(lambda: handle.state().terminal)
    return handle.state(), events


@pytest.mark.parametrize("store", STORES)
def test_no_step_follows_one_during_which_the_task_was_cancelled(store, tmp_path):
    with App("memory://", lease="10m") as app:
        app._store = STORES[store](FakeClock(), tmp_path)
        assert cancel_during_a_step(app) == (TaskState.CANCELLED, [])


def test_coroutine_is_cancelled_at_its_next_call():
    with App("memory://", lease="10m") as app:
        assert cancel_during_a_step(app, is_async=True) == (TaskState.CANCELLED, ["CancelledError"])


@pytest.mark.parametrize("is_async", [False, True])
def test_task_that_is_cancelled_during_its_last_step_succeeds(is_async):
    with App("memory://", lease="10m") as app:
        assert cancel_during_a_step(app, is_async=is_async, is_last=True) == (TaskState.SUCCEEDED, [])
