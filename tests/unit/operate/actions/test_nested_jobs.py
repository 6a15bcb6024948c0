"""One rule holds for the steps and children of a job, by every route that stops, retries, explains or erases it."""

import time
from collections import Counter
from contextlib import closing

import msgspec
import pytest

from taskmq import App, Dead, ResultTimeout, Retry, TaskFailed, TaskState, control, current, failed, optional
from taskmq._jobs.endings import reactions
from taskmq._jobs.endings.owners import obstacle_of
from taskmq._jobs.endings.reactions import react_to_all_pending
from taskmq._model import envelope
from taskmq._model.ids import new_id
from taskmq._operate.actions import bulk
from taskmq._server.workflows import resolve_deliveries
from taskmq._stores.base import Enqueue
from taskmq._stores.redis import purge as redis_purge
from taskmq._stores.sql.operations import purge as sql_purge
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from taskmq.cli.formatters import cancel_outcomes, replay_outcomes
from taskmq.outcome import Ack
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.unit.operate.actions.shop import Shop, on_each_kind, on_memory
from tests.unit.server.suite import SteeredStore, stop_server
from tests.unit.web.shop import forms, opened

STEP, CHILD, FORGOTTEN = "step", "child", "forgotten child"


def leaf_of(shop):
    (leaf,) = shop.app.tasks(queue="parts")
    return leaf


def fail_job(shop, links):
    """Return a job that has failed because of its leaf, which would now succeed."""
    shop.broken.add("leaf")
    handle = shop.job.enqueue(links)
    shop.finish()
    assert handle.state() is TaskState.FAILED
    shop.broken.clear()
    return handle


@pytest.fixture
def served_shop(tmp_path_factory):
    clock, loop = FakeClock(), LoopThread()
    with closing(App("memory://")) as app:
        app._store = SteeredStore(clock, tmp_path_factory.mktemp("jobs"))
        yield Shop(app, clock, loop)
    loop.stop(10)
    stop_server()


# ── the walk ──


@on_each_kind
@pytest.mark.parametrize("outer_links", [[STEP], [STEP, STEP], [STEP, CHILD]])
@pytest.mark.parametrize("ending", ["cancel", "expire"])
def test_child_of_a_member_that_succeeds_late_does_not_start(shop, outer_links, ending):
    handle = shop.job.using(deadline=10).enqueue([*outer_links, FORGOTTEN])
    parent = shop.run_until([FORGOTTEN])
    if ending == "cancel":
        handle.cancel()
    shop.poll(20)
    assert handle.state() is (TaskState.CANCELLED if ending == "cancel" else TaskState.EXPIRED)
    shop.settle(parent, Ack())
    shop.finish()
    assert shop.calls == []


@on_each_kind
def test_order_waits_for_the_running_child_of_a_member_that_succeeds_after_the_cancellation(shop):
    handle = shop.job.enqueue([STEP, FORGOTTEN])
    parent = shop.run_until([FORGOTTEN])
    (leaf,) = shop.claim("parts")
    shop.follow(partition="acme")
    handle.cancel()
    assert leaf_of(shop).cancel_requested
    shop.clock.advance(1)
    shop.settle(parent, Ack())
    shop.poll()
    assert shop.claim() == []
    shop.settle(leaf, Ack())
    shop.poll()
    assert len(shop.claim()) == 1


def test_wait_for_a_stopping_parent_ends_although_workers_restart(shop):
    handle = shop.job.enqueue([CHILD])
    shop.run_until([CHILD])
    handle.cancel()
    for _ in range(3):
        shop.executor = Executor(shop.app, shop.loop)
        shop.run("parts")
        assert shop.calls == []
        assert f"task {handle.id}, which has been asked to stop" in str(shop.app.why(leaf_of(shop).id))
        shop.poll(21)
    assert "asked to stop" not in str(shop.app.why(leaf_of(shop).id))
    shop.run("parts")
    assert shop.calls == ["leaf"]
    assert [checkpoint.kind for checkpoint in handle.checkpoints()] == ["child"]


@on_each_kind
@pytest.mark.parametrize("cycle_length", [0, 1, 3])
def test_walk_ends_at_a_missing_owner_or_a_cycle(shop, cycle_length):
    task_ids = [new_id() for _ in range(cycle_length or 1)]
    parent_ids = [*task_ids[1:], task_ids[0]] if cycle_length else [new_id()]
    message = shop.part.message("leaf")
    for task_id, parent_id in zip([*task_ids, new_id()], [*parent_ids, task_ids[0]], strict=True):
        body = envelope.encode(msgspec.structs.replace(envelope.decode(message.body), parent=parent_id))
        shop.store.enqueue(Enqueue(messages=[msgspec.structs.replace(message, id=task_id, body=body)]))
    assert {obstacle_of(shop.store, task) for task in shop.app.tasks()} == {None}
    shop.run("parts")
    assert len(shop.calls) == len(task_ids) + 1


@on_memory
def test_new_worker_does_not_read_a_whole_chain_of_finished_parents(shop, monkeypatch):
    shop.level.enqueue([FORGOTTEN] * 30)
    shop.run()
    read_ids, get = [], shop.store.get
    monkeypatch.setattr(shop.store, "get", lambda task_ids: read_ids.extend(task_ids) or get(task_ids))
    shop.executor = Executor(shop.app, shop.loop)
    shop.run("parts")
    assert shop.calls == ["leaf"]
    assert len(read_ids) <= 4


def test_store_reads_the_states_of_a_very_long_chain_in_one_call(shop):
    finished, stopping, running, queued = (shop.part.enqueue(name).id for name in "abcd")
    shop.settle(shop.claim("parts", 3)[0], Ack())
    shop.store.cancel([stopping])
    task_ids = [
        finished,
        stopping,
        running,
        queued,
        *(new_id() for _ in range(40_000)),
    ]
    assert shop.store.undisturbed_ids(task_ids) == {running, queued}


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
@pytest.mark.parametrize("row", ["stopped", "stopping", "queued"])
def test_server_applies_the_table_for_its_workers(shop, row):
    if row == "queued":
        handle = fail_job(shop, [CHILD])
        shop.follow(partition="acme")
        handle.retry()
    else:
        handle = shop.job.enqueue([STEP, FORGOTTEN] if row == "stopped" else [FORGOTTEN])
        parent = shop.run_until([FORGOTTEN])
        shop.store.cancel([handle.id])
        shop.clock.advance(1)
        if row == "stopped":
            shop.settle(parent, Ack())
    (leaf,) = shop.claim("parts")
    assert resolve_deliveries(shop.store, [leaf]) == []
    assert obstacle_of(shop.store, leaf_of(shop)).kind == row


# ── cancellations in bulk ──


def cancel_in_dashboard(shop):
    with opened(shop.app) as visitor:
        page = visitor.get("/bulk/cancel?queue=default")
        while bulk_forms := [form for form in forms(page) if "/do/bulk/" in form[0]]:
            page = visitor.follow(visitor.post(bulk_forms[0][0], **bulk_forms[0][1] | {"pace": "1"}))
            shop.run()


ROUTES = {
    "filter": lambda shop: shop.app.tasks(queue="default").cancel_all(),
    "queue": lambda shop: shop.app.queue("default").purge(),
    "customer": lambda shop: shop.app.partition("default", "acme").purge(),
    "dashboard": cancel_in_dashboard,
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("links", [[STEP, CHILD, STEP], [CHILD, CHILD, STEP]], ids=["step", "child"])
def test_bulk_cancellation_keeps_the_order_closed_while_workers_run(shop, monkeypatch, route, links):
    handle = shop.job.enqueue(links)
    shop.run()
    (leaf,) = shop.claim("parts")
    shop.follow(partition="acme", priority=0)

    def with_worker(call):
        def wrapper(*args, **kwargs):
            result = call(*args, **kwargs)
            if not busy:
                busy.append(True)
                react_to_all_pending(shop.store)
                shop.run()
                busy.clear()
            return result

        return wrapper

    busy = []
    for module, name in ((reactions, "PAGE"), (sql_purge, "SLICE"), (sql_purge, "MAX_TASKS"), (redis_purge, "BATCH")):
        monkeypatch.setattr(module, name, 1)
    monkeypatch.setattr(shop.store, "cancel", with_worker(shop.store.cancel))
    if hasattr(shop.store, "_pacer"):
        monkeypatch.setattr(shop.store._pacer, "run", with_worker(shop.store._pacer.run))
    ROUTES[route](shop)
    monkeypatch.undo()
    assert (handle.state(), shop.calls) == (TaskState.CANCELLED, [])
    shop.follow(partition="acme")
    shop.poll()
    assert shop.claim() == []
    shop.settle(leaf, Ack())
    shop.poll()
    assert len(shop.claim()) == 1


@on_each_kind
def test_purge_of_a_customer_counts_its_members_and_leaves_the_job_of_another(shop):
    other = shop.level.using(partition="bolt", ordered_by="other").enqueue([CHILD, STEP])
    shop.job.enqueue([STEP, CHILD, STEP], "purged")
    shop.run()
    shop.follow(partition="acme")
    assert shop.app.partition("default", "acme").purge() == 4
    shop.finish()
    assert (other.state(), shop.calls) == (TaskState.SUCCEEDED, ["leaf"])


@on_memory
def test_dashboard_cancels_an_order_of_mixed_priorities_without_starting_a_task(shop):
    for priority in (0, 0, 9):
        shop.follow(priority=priority)
    cancel_in_dashboard(shop)
    assert {task.state for task in shop.app.tasks()} == {TaskState.CANCELLED}


@pytest.mark.simulated
def test_burst_worker_runs_the_task_behind_a_cancelled_job():
    with closing(App("memory://")) as app:
        handles = []

        @app.task(name="part")
        def part():
            handles[0].cancel()
            time.sleep(0.1)

        @app.task(name="run", ordered_by="payroll")
        def run(number):
            return part.step() if number == 1 else None

        handles += [run.enqueue(1), run.enqueue(2)]
        worker = app.worker(burst=True)
        worker.start()
        worker.join(30)
        assert [handle.state() for handle in handles] == [TaskState.CANCELLED, TaskState.SUCCEEDED]


# ── retries ──


def retry_in_dashboard(shop):
    with opened(shop.app) as visitor:
        page = visitor.follow(visitor.post("/do/bulk/retry", queue="default", pace="1"))
        while bulk_forms := [form for form in forms(page) if "/do/bulk/" in form[0]]:
            shop.run()
            shop.run("parts")
            page = visitor.follow(visitor.post(bulk_forms[0][0], **bulk_forms[0][1]))


def retry_page_by_page(shop, monkeypatch):
    replay = shop.store.replay
    monkeypatch.setattr(control, "PAGE", 1)
    monkeypatch.setattr(shop.store, "replay", lambda *args: (replay(*args), shop.run("parts"))[0])
    shop.app.tasks(state="failed").retry_all()
    monkeypatch.undo()


@on_each_kind
@pytest.mark.parametrize("links", [[CHILD, CHILD], [CHILD, STEP], [STEP, CHILD, CHILD]], ids="-".join)
@pytest.mark.parametrize("route", ["query", "dashboard"])
def test_members_of_a_large_retry_wait_for_the_turn_of_their_job(shop, monkeypatch, links, route):
    shop.app.queue("default").configure(on_dead="continue")
    handle = fail_job(shop, links)
    shop.follow(partition="acme")
    (successor,) = shop.claim()
    retry_page_by_page(shop, monkeypatch) if route == "query" else retry_in_dashboard(shop)
    shop.finish()
    assert shop.calls == []
    shop.settle(successor, Ack())
    shop.finish()
    shop.finish()
    assert (shop.calls, handle.state()) == (["leaf"], TaskState.SUCCEEDED)


def test_members_of_a_large_retry_through_a_server_wait_for_the_turn_of_their_job(served_shop, monkeypatch):
    shop = served_shop
    shop.app.queue("default").configure(on_dead="continue")
    handle = fail_job(shop, [CHILD, CHILD])
    shop.follow(partition="acme")
    (successor,) = shop.claim()
    retry_page_by_page(shop, monkeypatch)
    shop.finish()
    assert shop.calls == []
    assert f"waits until task {handle.id} is first" in str(shop.app.why(leaf_of(shop).id))
    shop.settle(successor, Ack())
    shop.finish()
    shop.finish()
    assert (shop.calls, handle.state()) == (["leaf"], TaskState.SUCCEEDED)


@on_each_kind
def test_turn_of_a_retried_parent_ends_the_delays_of_its_children(shop):
    shop.app.queue("default").configure(on_dead="continue")
    handle = fail_job(shop, [CHILD, CHILD])
    shop.follow(partition="acme")
    (successor,) = shop.claim()
    handle.retry()
    for _ in range(8):
        shop.poll(70)
        shop.run()
        shop.run("parts")
    shop.settle(successor, Ack())
    shop.finish()
    assert (shop.calls, handle.state()) == (["leaf"], TaskState.SUCCEEDED)


@pytest.mark.parametrize(("retry_after", "duration", "result"), [("2h", 1800, "paid"), ("40m", 1800, "timed out")])
def test_retry_of_a_failed_wait_gets_a_new_timeout_only_if_the_first_has_passed(retry_after, duration, result):
    app, is_fixed = App("memory://"), False

    @app.task
    def pay() -> None:
        if not is_fixed:
            raise Dead("the bank is down")
        current().sleep("transfer", duration)

    @app.task(partition="acme", ordered_by="acme/pay", retry=Retry(max_attempts=1))
    def pay_all() -> str:
        try:
            current().results([current().spawn("pay", pay.message())], timeout="1h")
        except ResultTimeout:
            return "timed out"
        return "paid"

    with Sandbox(app) as sandbox:
        handle = pay_all.enqueue()
        sandbox.run(retry_after, raise_errors=False)
        is_fixed = True
        assert handle.retry()
        sandbox.run("2h")
        assert handle.result() == result


@on_memory
def test_child_starts_if_the_caller_dies_before_it_retries_the_parent(shop, monkeypatch):
    handle = fail_job(shop, [CHILD])
    replay = shop.store.replay
    monkeypatch.setattr(shop.store, "replay", lambda task_ids, *args: [False] if args else replay(task_ids))
    handle.retry()
    shop.run("parts")
    assert shop.calls == []
    shop.poll(120)
    shop.run("parts")
    assert shop.calls == ["leaf"]


@on_memory
@pytest.mark.parametrize(("links", "is_named"), [([STEP, CHILD, STEP], True), ([STEP, STEP, STEP], False)])
def test_retry_of_a_member_names_the_outer_task_that_stays_failed(shop, caplog, links, is_named):
    handle = fail_job(shop, links)
    assert shop.app.handle(leaf_of(shop).id).retry()
    assert (f"taskmq task retry {handle.id}" in caplog.text) == is_named
    shop.finish()
    assert handle.retry() == is_named
    shop.finish()
    assert (shop.calls, handle.state()) == (["leaf"], TaskState.SUCCEEDED)


def fail_payment(shop, value=lambda pay, book: book):
    """Return a failed workflow whose booking waits for its payment, and the ids of its steps by their arguments."""
    shop.broken.update(("pay", "refund"))
    pay = shop.part.step("pay")
    book = shop.part.using(after=pay).step("book")
    handle = shop.app.start(value(pay, book))
    shop.finish()
    shop.broken.clear()
    return handle, {task.args[0]: task.id for task in handle.steps()}


@pytest.mark.parametrize("retried", ["root", "step", "all"])
def test_workflow_that_is_cancelled_after_its_failure_is_not_retried(shop, caplog, retried):
    handle, step_ids = fail_payment(shop)
    assert handle.cancel() is TaskState.FAILED
    retries = {"root": handle.retry, "step": shop.app.handle(step_ids["pay"]).retry, "all": shop.app.tasks().retry_all}
    assert not retries[retried]()
    assert "was cancelled after it had failed" in caplog.text
    assert "was cancelled after it had failed" in next(replay_outcomes(shop.store, [handle.id], None))[2]
    shop.finish()
    assert shop.calls == []


@on_memory
def test_parent_does_not_retry_the_payment_of_a_child_that_was_cancelled_after_its_failure(shop):
    @shop.app.task(name="sale")
    def sale():
        return shop.part.using(after=shop.part.step("leaf")).step("book")

    @shop.app.task(name="parent", retry=Retry(max_attempts=1))
    def parent():
        current().result(current().spawn("sale", sale.message()))

    shop.broken.add("leaf")
    handle = parent.enqueue()
    shop.finish()
    shop.broken.clear()
    handle.cancel()
    (child,) = shop.app.tasks(handler="sale")
    shop.app.handle(child.id).cancel()
    handle.retry()
    shop.finish()
    assert shop.calls == []
    assert "was cancelled after it had failed" in shop.app.handle(child.id).info().error


@on_memory
@pytest.mark.parametrize(
    ("cancelled", "retried", "calls"), [(None, "refund", ["refund"]), ("mail", None, ["pay", "book"])]
)
def test_refund_and_workflow_without_an_optional_step_can_still_be_retried(shop, cancelled, retried, calls):
    def value(pay, book):
        extra_step = (
            shop.part.using(after=failed(pay)).step("refund") if retried else shop.part.using(after=pay).step("mail")
        )
        return [book, optional(extra_step)]

    handle, step_ids = fail_payment(shop, value)
    shop.app.handle(step_ids.get(cancelled, handle.id)).cancel()
    assert shop.app.handle(step_ids.get(retried, handle.id)).retry()
    shop.finish()
    assert shop.calls == calls


# ── bulk retries ──


def bulk_preview(shop):
    """Return the tasks that the dashboard would retry, and the numbers of the others by reason."""
    batch = bulk.RETRY.select(shop.store, bulk.Batch(list(shop.app.tasks(state="FAILED")), Counter()))
    return batch.tasks, batch.excluded_counts


def skip_failed_task(shop, shape):
    """Return a task that was skipped, or whose step or child was, after the next task of that order has run."""
    payment = shop.part.using(queue="default", ordered_by="offer")

    @shop.app.task(name="parent", retry=Retry(max_attempts=1))
    def parent():
        current().result(current().spawn("pay", payment.message("leaf")))

    starts = {
        "task": lambda: payment.enqueue("leaf"),
        "job": lambda: shop.job.enqueue([STEP, CHILD]),
        STEP: lambda: shop.app.start(payment.step("leaf")),
        CHILD: parent.enqueue,
    }
    shop.broken.add("leaf")
    handle = starts[shape]()
    shop.finish()
    shop.broken.clear()
    shop.follow()
    assert shop.app.partition("default", "!offer").skip_head()
    shop.finish()
    assert (handle.state(), shop.calls) == (TaskState.FAILED, ["next"])
    return handle


@pytest.mark.parametrize("shape", ["task", "job", STEP, CHILD])
def test_bulk_retry_leaves_out_a_skipped_task(shop, caplog, shape):
    skip_failed_task(shop, shape)
    tasks, counts = bulk_preview(shop)
    assert (tasks, set(counts)) == ([], {"skipped"})
    assert shop.app.tasks().retry_all() == 0
    assert f"left out: {counts['skipped']} skipped by an operator" in caplog.text
    shop.finish()
    assert shop.calls == ["next"]


def test_skipped_task_is_retried_by_its_id_and_in_bulk_after_its_next_failure(shop):
    handle = skip_failed_task(shop, "task")
    shop.broken.add("leaf")
    assert handle.retry()
    shop.finish()
    shop.broken.clear()
    assert shop.app.tasks().retry_all() == 1
    shop.finish()
    assert shop.calls == ["next", "leaf"]


@pytest.mark.parametrize("has_last_step", [True, False])
def test_bulk_retry_leaves_out_a_job_that_was_cancelled_after_its_failure(shop, has_last_step):
    @shop.app.task(name="month", ordered_by="offer")
    def month():
        booking = shop.level.step([CHILD, STEP])
        return shop.part.using(after=booking).step("close") if has_last_step else booking

    shop.broken.add("leaf")
    handle = month.enqueue()
    shop.follow()
    shop.finish()
    shop.broken.clear()
    retry_effect = "it cannot be retried" if has_last_step else "bulk retries leave it out"
    message = f"stays FAILED; its job is cancelled; {retry_effect}; its order continues"
    assert cancel_outcomes(shop.store, [handle.id]) == [(handle.id, 0, message)]
    assert bulk_preview(shop)[0] == []
    assert shop.app.tasks().retry_all() == 0
    shop.finish()
    assert shop.calls == ["next"]


@pytest.mark.parametrize(("link", "calls"), [(CHILD, []), (FORGOTTEN, ["leaf"])])
def test_bulk_retry_runs_a_child_in_a_cancelled_job_only_if_its_parent_has_succeeded(shop, link, calls):
    shop.broken.add("leaf")
    handle = shop.app.start([shop.level.step([link]), shop.part.using(queue="unserved").step("other")])
    shop.finish()
    shop.broken.clear()
    assert handle.cancel() is TaskState.CANCELLED
    assert shop.app.tasks().retry_all() == len(calls)
    shop.finish()
    assert shop.calls == calls


@pytest.mark.parametrize("shape", ["task", CHILD])
def test_bulk_retry_through_a_server_leaves_out_a_skipped_task(served_shop, shape):
    skip_failed_task(served_shop, shape)
    assert served_shop.app.tasks().retry_all() == 0


def test_bulk_retry_through_a_server_leaves_out_a_cancelled_job(served_shop):
    handle = fail_job(served_shop, [CHILD, CHILD])
    message = "stays FAILED; its job is cancelled; bulk retries leave it out"
    assert cancel_outcomes(served_shop.store, [handle.id]) == [(handle.id, 0, message)]
    assert served_shop.app.tasks().retry_all() == 0


def test_cancellation_of_a_failed_task_without_a_job_changes_nothing(shop):
    shop.broken.add("next")
    handle = shop.follow()
    shop.finish()
    assert cancel_outcomes(shop.store, [handle.id]) == [(handle.id, 1, "had already ended: FAILED")]
    assert shop.app.tasks().retry_all() == 1


# ── explanations ──


@on_memory
@pytest.mark.parametrize(
    "links", [[STEP, CHILD, STEP], [CHILD, CHILD, CHILD], [CHILD, STEP, CHILD, STEP]], ids="-".join
)
def test_why_names_the_cause_at_the_innermost_level(shop, links):
    handle = shop.job.enqueue(links)
    shop.run()
    shop.app.queue("parts").pause()
    explanation = str(shop.app.why(handle.id))
    assert f"part ({leaf_of(shop).id})" in explanation
    assert "taskmq queue resume parts" in explanation


@on_each_kind
@pytest.mark.parametrize("links", [[CHILD], [CHILD, STEP], [CHILD, CHILD], [CHILD, STEP, STEP], [CHILD, STEP, CHILD]])
@pytest.mark.parametrize("is_cancelled", [True, False])
def test_job_is_not_retried_after_the_cancellation_or_failure_of_a_member(shop, links, is_cancelled):
    shop.broken.add("leaf")
    handle = shop.job.using(retry=Retry(max_attempts=3)).enqueue(links)
    shop.run()
    if is_cancelled:
        shop.app.handle(leaf_of(shop).id).cancel()
    for _ in range(4):
        shop.poll(600)
        shop.finish()
    assert (handle.state(), handle.info().attempt) == (TaskState.FAILED, 1)


@on_memory
@pytest.mark.parametrize("is_expired", [True, False])
def test_why_and_doctor_name_the_expired_child_for_which_a_parent_keeps_failing(shop, is_expired):
    shop.broken.add("child")
    message = shop.part.using(expires=5).message("child")

    @shop.app.task(name="parent", ordered_by="offer")
    def parent():
        try:
            current().result(current().spawn("a", message))
        except TaskFailed as error:
            raise RuntimeError("the offer has no price") from error

    shop.executor, handle = Executor(shop.app, shop.loop), parent.enqueue()
    shop.run()
    child_id, successor = leaf_of(shop).id, shop.follow()
    shop.poll(10) if is_expired else shop.run("parts")
    shop.poll()
    shop.run()
    for task_id in (handle.id, successor.id):
        explanation = str(shop.app.why(task_id))
        assert (f"child {child_id} is EXPIRED" in explanation) == is_expired
        assert ("taskmq task run" in explanation) != is_expired
    findings = [finding.fix for finding in shop.app.doctor(write=False) if child_id in finding.text]
    assert findings == [f"that child cannot be retried: taskmq task cancel {handle.id}"] * is_expired


@on_memory
@pytest.mark.parametrize("link", [STEP, CHILD])
def test_deadline_of_a_step_stops_its_steps_and_children(shop, link):
    shop.app.start([shop.level.using(deadline=5).step([link])])
    shop.run()
    shop.poll(10)
    shop.finish()
    assert shop.calls == []


# ── customers ──


@pytest.fixture
def payroll(shop):
    """Return a handler that spawns a booking, which has no customer."""
    book = shop.app.batch(name="book", queue="books", size=2, ordered_by="account")(lambda entries: None)

    @shop.app.task(name="payroll", partition="acme")
    def payroll():
        current().spawn("book", book.using(partition=None).message("salary"))

    return payroll


def test_erasure_removes_children_without_a_customer_and_keeps_their_parent_until_then(shop, payroll):
    for _ in range(2):
        payroll.enqueue()
    shop.run()
    running = shop.claim("books")
    unrelated = shop.app.handlers["book"].enqueue("unrelated")
    assert shop.app.customer("acme").erase().remaining
    for delivery in running:
        shop.settle(delivery, Ack())
    assert shop.app.customer("acme").erase().remaining == []
    assert [task.id for task in shop.app.tasks()] == [unrelated.id]


@on_memory
def test_erasure_names_and_keeps_a_child_of_another_customer(shop):
    @shop.app.task(name="payroll", partition="acme")
    def payroll():
        current().spawn("book", shop.part.using(queue="books", partition="bolt").message("salary"))

    payroll.enqueue()
    shop.run()
    erasure = shop.app.customer("acme").erase()
    (child,) = shop.app.tasks()
    assert child.state is TaskState.QUEUED
    assert child.id in erasure.remaining[0]


@on_memory
def test_erasure_of_one_queue_leaves_the_children_in_others(shop, payroll):
    payroll.enqueue()
    shop.run()
    assert shop.app.customer("acme", queue="default").erase().remaining == []
    assert [task.state for task in shop.app.tasks()] == [TaskState.QUEUED]
