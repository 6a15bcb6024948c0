"""``expires`` lasts until a task's work has begun (model.md §2)."""

import pytest

from taskmq import Defer, Retry, TaskState, current, outcome


@pytest.mark.parametrize("order", [None, "user"])
@pytest.mark.parametrize("error", [ConnectionError("down"), Defer("1m")], ids=["retry", "deferral"])
def test_task_is_not_retried_after_its_expiry(shop, error, order):
    @shop.app.task(name="send", expires="5m", ordered_by=order, retry=Retry(base="1m", jitter=False))
    def send():
        shop.calls.append("attempt")
        raise error

    handle = send.enqueue()
    for seconds in (61, 3600, 1):
        shop.run()
        shop.poll(seconds)
    has_failed_in_order = order is not None and not isinstance(error, Defer)
    assert (handle.state(), len(shop.calls)) == (TaskState.FAILED if has_failed_in_order else TaskState.EXPIRED, 2)


@pytest.mark.parametrize("work", ["checkpoint", "child", "sleep", "step"])
def test_begun_work_is_finished_after_the_expiry(shop, work):
    @shop.app.task(name="ship", expires="5m")
    def ship():
        if work == "step":
            return shop.part.using(delay="30m").step("late")
        if work == "sleep":
            return current().sleep("wait", "30m")
        if work == "checkpoint":
            current().checkpoint("charge", int)
        else:
            current().spawn("charge", shop.part.message("charge"))
        if current().epoch == 1:
            raise Defer("30m")
        return None

    handle = ship.enqueue()
    shop.run()
    shop.poll(3600)
    shop.finish()
    assert handle.state() is TaskState.SUCCEEDED


def test_interrupted_attempt_is_repeated_after_the_expiry(shop):
    handle = shop.part.using(expires="5m").enqueue("a")
    (delivery,) = shop.claim("parts")
    shop.settle(delivery, outcome.Defer(0))  # as a shutdown does
    shop.poll(3600)
    shop.finish()
    assert handle.state() is TaskState.SUCCEEDED
