"""The records of a job live together, and its children stop as its steps do (model.md §13)."""

import pytest

from taskmq import Defer, Retry, TaskState, current, optional
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq.outcome import Ack
from tests.unit.operate.actions.shop import on_each_kind

DAY = 86400


def maintain(shop, seconds):
    """Let time pass, and run enough maintenance to delete all that may go."""
    shop.poll(seconds)
    recover_workflows(shop.store)
    for _ in range(3):
        shop.poll(3700)
        recover_workflows(shop.store)


def states(shop):
    return sorted((task.handler, task.state.name) for task in shop.app.tasks())


@pytest.fixture
def invoices(shop):
    """Return a parent of two children that leave no records."""

    @shop.app.task(name="invoices", retry=Retry(max_attempts=1))
    def invoices():
        part = shop.part.using(retention=0, failed_retention=0)
        current().results([current().spawn(name, part.message(name)) for name in "ab"])

    shop.broken.add("b")
    return invoices


@pytest.fixture
def remind(shop):
    """Return a replaceable task that spawns a message and does not wait for it."""

    @shop.app.task(name="remind")
    def remind(text):
        current().spawn("message", shop.part.message(text))

    return remind.using(key="appointment", replace=True)


def test_owner_is_kept_for_a_child_that_is_spawned_after_the_cancellation(shop):
    job = shop.level.using(retention=0).enqueue(["step", "forgotten child"])
    (owner,) = shop.claim()
    shop.settle(owner, shop.executor.run(owner))
    (step,) = shop.claim()
    shop.executor._start_check.outcome_of(shop.store, step)  # the step starts here
    job.cancel()
    shop.poll(100)
    recover_workflows(shop.store)
    assert shop.executor.run(step) == Ack()
    shop.settle(step, Ack())
    maintain(shop, 1)
    assert job.state() is TaskState.CANCELLED
    shop.finish()
    maintain(shop, 1)
    assert (shop.calls, states(shop)) == ([], [("part", "CANCELLED")])


@on_each_kind
def test_chain_in_which_each_task_spawns_the_next_is_deleted(shop):
    @shop.app.task(name="poll", retention="1m")
    def poll():
        current().spawn("next", poll.using(delay=10).message())

    poll.enqueue()
    for _ in range(5):
        shop.run()
        shop.poll(10)
    maintain(shop, 100)
    assert states(shop) == [("poll", "QUEUED"), ("poll", "SUCCEEDED")]


def test_failed_child_is_kept_and_retried_with_its_parent(shop, invoices):
    job = invoices.enqueue()
    shop.finish()
    maintain(shop, DAY)
    assert states(shop) == [("invoices", "FAILED"), ("part", "FAILED")]
    shop.broken.clear()
    assert job.retry()
    shop.finish()
    assert (job.state(), shop.calls) == (TaskState.SUCCEEDED, ["a", "b"])


def test_failed_child_is_deleted_after_its_parent(shop, invoices):
    invoices.enqueue()
    shop.finish()
    maintain(shop, 7 * DAY)
    assert (states(shop), shop.app.queue("parts").stats().dead) == ([], 0)


@on_each_kind
def test_retry_names_a_deleted_child(shop, invoices, caplog):
    job = invoices.enqueue()
    shop.finish()
    (child,) = shop.app.tasks(handler="part")
    shop.store.purge([child.id])
    shop.broken.clear()
    assert not job.retry()
    assert f"its failed child {child.id} has been deleted" in caplog.text
    assert job.retry(from_checkpoint="b")
    shop.finish()
    assert (job.state(), shop.calls) == (TaskState.SUCCEEDED, ["a", "b"])


@on_each_kind
@pytest.mark.parametrize("is_optional", [False, True])
def test_failed_step_has_its_own_failed_retention(shop, is_optional):
    shop.broken.add("a")
    step = shop.part.using(failed_retention="30d").step("a")
    shop.app.task(name="job", retention="1h")(lambda: optional(step) if is_optional else step).enqueue()
    shop.finish()
    maintain(shop, 29 * DAY)
    assert states(shop) == [("job", "FAILED"), ("part", "FAILED")][is_optional:]
    maintain(shop, DAY)
    assert states(shop) == []


@on_each_kind
def test_failed_step_is_not_deleted_before_its_workflow(shop):
    shop.broken.add("a")
    workflow = shop.app.start(shop.part.using(failed_retention=0).step("a"), queue="default")
    shop.finish()
    maintain(shop, 6 * DAY)
    shop.broken.clear()
    workflow.retry()
    shop.finish()
    assert shop.calls == ["a"]


def test_expired_parent_cancels_its_child_before_its_order_continues(shop):
    shop.ordered.using(deadline=10).enqueue("children")
    shop.follow()
    shop.run()
    (child,) = shop.claim("parts")
    shop.poll(20)
    assert (shop.store.get([child.id])[0].cancel_requested, shop.claim()) == (True, [])
    shop.settle(child, Ack())
    shop.poll()
    assert len(shop.claim()) == 1


@pytest.mark.parametrize("call", ["cancel_key", "replace"])
def test_key_cancels_the_children_of_a_finished_holder(shop, remind, call):
    remind.enqueue("old")
    shop.run()
    remind.cancel_key("appointment") if call == "cancel_key" else remind.using(delay="1d").enqueue("new")
    assert [task.state for task in shop.app.tasks(handler="part")] == [TaskState.CANCELLED]


@on_each_kind
def test_child_does_not_start_if_the_caller_of_cancel_key_dies(shop, remind):
    remind.using(retention="1m").enqueue("old")
    shop.run()
    maintain(shop, 1)
    shop.store.cancel_key("appointment", "default", ())
    shop.finish()
    assert (shop.calls, states(shop)) == ([], [("part", "CANCELLED"), ("remind", "SUCCEEDED")])


@on_each_kind
def test_child_of_a_holder_that_keeps_its_key_runs(shop, remind):
    remind.enqueue("sent")
    shop.finish()
    assert shop.calls == ["sent"]


# ── a call never cancels its caller ──


@pytest.mark.parametrize("caller", ["holder", "step", "child"])
@pytest.mark.parametrize("call", ["cancel_key", "replace"])
def test_call_by_key_does_not_cancel_its_caller_or_an_owner(shop, caller, call):
    @shop.app.task(name="book")
    def book():
        keyed.cancel_key("feed") if call == "cancel_key" else keyed.using(delay="1h").enqueue()
        return shop.part.step("read")

    @shop.app.task(name="poll")
    def poll():
        if caller == "child":
            return current().result(current().spawn("book", book.message()))
        return book.step() if caller == "step" else book.function()

    keyed = poll.using(key="feed", replace=True)
    first = keyed.enqueue()
    shop.finish()
    assert (first.state(), shop.calls) == (TaskState.SUCCEEDED, ["read"])
    (holder,) = shop.app.by_key("feed")
    assert (holder.id == first.id) == (call == "cancel_key")


@on_each_kind
def test_task_still_replaces_another_task(shop):
    keyed = shop.part.using(key="feed", replace=True)
    old = keyed.enqueue("old")
    shop.app.task(name="rebook")(lambda: keyed.enqueue("new").id).enqueue()
    shop.finish()
    assert (old.state(), shop.calls) == (TaskState.CANCELLED, ["new"])


@pytest.mark.parametrize("shape", ["task", "workflow"])
def test_task_that_erases_its_own_customer_completes_the_erasure(shop, shape):
    @shop.app.task(name="close")
    def close():
        if shop.app.customer("acme").erase().remaining:
            raise Defer("1s")
        shop.calls.append("closed")

    @shop.app.task(name="leave")
    def leave():
        return shop.part.using(after=close.using(after=shop.part.step("first")).step()).step("last")

    shop.part.using(partition="acme").enqueue("running")
    (running,) = shop.claim("parts")
    shop.part.using(partition="acme", delay="1h").enqueue("waiting")
    shop.app.customer("acme").configure(weight=2)
    handle = (close if shape == "task" else leave).using(partition="acme").enqueue()
    shop.finish()
    assert "closed" not in shop.calls
    shop.settle(running, Ack())
    shop.finish()
    assert handle.state() is TaskState.SUCCEEDED
    assert shop.calls == (["closed"] if shape == "task" else ["first", "closed", "last"])
    maintain(shop, 60)
    assert states(shop) == []
    assert not any(info.paused or info.is_configured for info in shop.app.customer("acme").info())


@on_each_kind
def test_erasure_by_another_customers_task_keeps_the_pause(shop):
    shop.part.using(partition="acme").enqueue("running")
    shop.claim("parts")
    erase = shop.app.task(name="erase", partition="bolt")(lambda: shop.app.customer("acme").erase().remaining)
    handle = erase.enqueue()
    shop.run()
    maintain(shop, 1)
    assert len(handle.result()) == 1
    assert all(info.paused for info in shop.app.customer("acme").info())
