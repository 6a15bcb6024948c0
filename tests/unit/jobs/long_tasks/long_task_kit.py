"""Helpers that run, fail and cancel long tasks."""

import asyncio

from taskmq import (
    current,
)
from taskmq.testing import Sandbox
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


def run(app, handler, duration="12h", **options):
    """Run a handler in a sandbox, and return its task's record."""
    task = app.task(name="handler", **options)(handler)
    with Sandbox(app) as tasks:
        handle = task.enqueue()
        tasks.run(duration, raise_errors=False)
        return handle.info()


def failing(errors, calls):
    """Return a function that raises these errors in turn, and then succeeds."""

    def function():
        calls.append(len(calls))
        if errors:
            raise errors.pop(0)
        return "done"

    return function
