"""An ordered task whose checkpoint would be tried again after the deadline fails, and holds its order."""

import asyncio

import pytest

from taskmq import App, Retry, current
from taskmq.testing import Sandbox

TRIES = Retry(base="25m", backoff="fixed", jitter=False)


def run_booking(shape, order):
    """Run a booking whose carrier stays down, and a later shipment. Return the booking's record and the events."""
    app, events = App("memory://"), []

    def book_carrier() -> None:
        raise ConnectionError("the carrier is down")

    @app.task(retry=Retry(max_attempts=1))
    def alone() -> None:
        current().using(retry=TRIES).checkpoint("book", book_carrier)

    @app.task
    async def during_a_wait() -> None:
        task = current()
        await asyncio.gather(task.using(retry=TRIES).acheckpoint("book", book_carrier), task.areceive("packed"))

    handlers = {"alone": alone, "during a wait": during_a_wait, "in a step": app.task(name="job")(lambda: alone.step())}
    ship = app.task(name="ship", ordered_by="parcel-7")(lambda: events.append("shipped"))
    app.on("failed")(lambda *_: events.append("failed"))
    app.on("dead")(lambda _, outcome: events.append(outcome.error))
    with Sandbox(app) as sandbox:
        booking = handlers[shape].using(ordered_by=order, deadline="1h").enqueue()
        ship.enqueue()
        sandbox.run("2h", raise_errors=False)
        return booking.info(), events


@pytest.mark.parametrize("shape", ["alone", "during a wait", "in a step"])
def test_order_does_not_pass_the_failing_checkpoint(shape):
    booking, events = run_booking(shape, "parcel-7")
    assert (booking.state, booking.reason) == ("FAILED", "steps" if shape == "in a step" else "expired")
    assert "the carrier is down" in events[0]
    assert {"shipped", "failed"}.isdisjoint(events)


def test_task_without_an_order_still_expires():
    booking, events = run_booking("alone", None)
    assert (booking.state, events) == ("EXPIRED", ["shipped"])
