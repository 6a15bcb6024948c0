"""A workflow that is stopped before any step has started frees its key."""

import pytest

from taskmq import TaskState


def start(shop, **options):
    steps = [shop.part.using(queue="default").step("first"), shop.level.using(queue="parts").step(["step"])]
    return shop.app.start(steps, key="album", **options)


@pytest.mark.parametrize("options", [{}, {"partition": "acme"}], ids=str)
def test_start_after_a_cancellation_runs(shop, options):
    cancelled = start(shop, **options)
    cancelled.cancel()
    repeated = start(shop, **options)
    cancelled.cancel()
    assert start(shop, **options).id == repeated.id != cancelled.id
    shop.finish()
    assert (cancelled.state(), repeated.state()) == (TaskState.CANCELLED, TaskState.SUCCEEDED)
    assert sorted(shop.calls) == ["first", "leaf"]


def test_start_after_a_purge_runs(shop):
    purged = start(shop)
    shop.app.queue("default").purge()
    assert start(shop).id != purged.id


def test_start_after_an_expiry_runs(shop):
    expired = start(shop, deadline="1m", queue="roots")
    shop.clock.advance(61)
    shop.run("roots")
    shop.poll()
    assert (expired.state(), shop.calls) == (TaskState.EXPIRED, [])
    assert start(shop, deadline="1m", queue="roots").id != expired.id


@pytest.mark.parametrize("progress", ["claim", "run"])
def test_workflow_keeps_its_key_after_a_step_has_started(shop, progress):
    workflow = start(shop)
    getattr(shop, progress)("parts")
    workflow.cancel()
    shop.finish()
    assert workflow.state() is TaskState.CANCELLED
    assert start(shop).id == workflow.id


def test_task_that_has_returned_steps_keeps_its_key(shop):
    call = shop.document.using(key="album")
    task = call.enqueue("steps")
    shop.run()
    task.cancel()
    assert call.enqueue("steps").id == task.id
