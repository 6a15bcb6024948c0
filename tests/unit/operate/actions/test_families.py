"""A task acts as one with its steps and children when it is cancelled, purged, expired or retried."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from taskmq import App, Limit, QueueConfig, Rate, Retry, TaskState, current
from taskmq._jobs.endings import reactions, step_pages
from taskmq._jobs.endings.reactions import cancel_tasks, react_to_all_pending, react_to_pending
from taskmq._jobs.endings.retries import retry_warning, skip_warning
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._operate.move.run import Move
from taskmq._operate.why.stopped import stopped_partitions
from taskmq._server.workflows import resolve_deliveries
from taskmq._stores.base import Claim, Maintain
from taskmq._stores.redis import purge as redis_purge
from taskmq._stores.sql.operations import purge as sql_purge
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq._stores.sql.statements.queries import Queries
from taskmq._worker.execution.loop import LoopThread
from taskmq.outcome import Ack, Defer
from taskmq.testing.clock import FakeClock
from tests.unit.operate.actions.shop import Shop, on_each_kind, on_memory
from tests.unit.server.suite import SteeredStore, stop_server

# ── cancel means stop ──


@pytest.mark.parametrize(("shape", "depth"), [("steps", 0), ("children", 0), ("steps", 10), ("children", 1)])
def test_nothing_starts_after_the_first_write_of_a_cancellation(shop, shape, depth):
    handle = shop.document.enqueue(shape, depth)
    shop.run()
    shop.store.cancel([handle.id])  # the caller dies here
    shop.run("parts")
    (part,) = shop.app.tasks(queue="parts")
    assert shop.calls == []
    assert f"it belongs to task {handle.id}, which is CANCELLED" in str(shop.app.why(part.id))
    shop.poll()
    assert {task.state for task in shop.app.tasks()} == {TaskState.CANCELLED}


@on_memory
def test_steps_of_one_claim_share_one_read_of_each_owner(shop, monkeypatch):
    shop.app.start([shop.document.step("steps", count=3) for _ in range(2)])
    shop.run()
    chains, read = [], shop.store.undisturbed_ids
    monkeypatch.setattr(shop.store, "undisturbed_ids", lambda task_ids: chains.append(task_ids) or read(task_ids))
    assert [shop.executor.run(delivery) for delivery in shop.claim("parts", 6)] == [Ack()] * 6
    assert list(map(len, chains)) == [2, 2]


@on_memory
@pytest.mark.parametrize("link", ["step", "awaited child", "forgotten child"])
def test_start_check_makes_as_many_store_calls_at_any_depth(shop, monkeypatch, link):
    calls, counts = [], []

    @shop.app.task(name="page")
    def page(number):
        if len(counts) == number:
            counts.append(len(calls))
        if number == 40:
            return None
        if link == "step":
            return page.step(number + 1)
        child = current().spawn("next", page.message(number + 1))
        return current().result(child) if link == "awaited child" else None

    for name in ("get", "watch", "stages_between", "undisturbed_ids"):
        call = getattr(shop.store, name)
        monkeypatch.setattr(shop.store, name, lambda *args, call=call: calls.append(1) or call(*args))
    page.enqueue(0)
    shop.run()
    assert counts[40] - counts[39] == counts[5] - counts[4]


def add_pages(shop, link, on_page):
    """Start a job of 41 pages, each of which is a step or an awaited child of the previous one."""

    @shop.app.task(name="page")
    def page(number):
        on_page(number)
        if number == 40:
            return None
        if link == "step":
            return page.step(number + 1)
        return current().result(current().spawn("next", page.message(number + 1)))

    return page.enqueue(0)


@pytest.mark.parametrize("shop", ["redis", "redis-cluster"], indirect=True)
@pytest.mark.parametrize("link", ["step", "awaited child"])
def test_start_check_sends_as_many_redis_commands_at_any_depth(shop, monkeypatch, link):
    commands, counts, send = [], {}, shop.store._commands
    monkeypatch.setattr(shop.store, "_commands", lambda batch: commands.extend(batch) or send(batch))
    add_pages(shop, link, lambda number: counts.setdefault(number, len(commands)))
    shop.run()
    assert 0 < counts[40] - counts[39] == counts[6] - counts[5]


@pytest.mark.parametrize("shop", ["redis"], indirect=True)
def test_start_check_forgets_the_finished_owners_on_redis(shop, monkeypatch):
    monkeypatch.setattr("taskmq._stores.redis.endings.MAX_RETRY_ENTRIES", 50)
    handle = add_pages(shop, "awaited child", lambda number: None)
    for _ in range(3):
        for _ in range(41):
            shop.run()
            shop.poll()
        assert handle.state() is TaskState.SUCCEEDED
        handle = shop.app.handlers["page"].enqueue(0)
    assert 0 < len(shop.store._retry_entries) <= 50 + 40


@pytest.mark.parametrize("link", ["step", "awaited child"])
@pytest.mark.parametrize("is_due", [False, True])
def test_start_check_notices_the_cancellation_of_a_distant_owner_that_it_has_passed(shop, link, is_due):
    numbers = []
    handle = add_pages(shop, link, numbers.append)
    while 8 not in numbers:
        (delivery,) = shop.claim()
        shop.settle(delivery, shop.executor.run(delivery))
    if is_due:
        shop.store.end_delays([handle.id])
    shop.store.cancel([handle.id])  # the caller dies here
    shop.run()
    assert max(numbers) == 8


@on_memory
def test_steps_do_not_read_their_owners_record_because_its_parent_has_finished(shop, monkeypatch):
    @shop.app.task(name="starter")
    def starter():
        current().spawn("document", shop.document.message("steps", count=3))

    starter.enqueue()
    shop.run()
    (document,) = shop.app.tasks(handler="document")
    read_ids, get = [], shop.store.get
    monkeypatch.setattr(shop.store, "get", lambda task_ids: read_ids.extend(task_ids) or get(task_ids))
    shop.run("parts")
    assert len(shop.calls) == 3
    assert read_ids.count(document.id) == 1


def test_move_completes_an_interrupted_cancellation(shop):
    handle = shop.document.enqueue("children")
    shop.run()
    shop.store.cancel([handle.id])  # the caller dies here
    with closing(MemoryStore(shop.clock)) as target:
        (child,) = shop.app.tasks(queue="parts")
        Move(shop.store, target, sleep=shop.clock.advance).run()
        assert target.get([child.id]) == [None]
    assert {task.state for task in shop.app.tasks()} == {TaskState.CANCELLED}


@on_memory
def test_child_of_a_running_step_does_not_start_after_the_workflow_is_cancelled(shop):
    handle = shop.app.start([shop.document.step("children")])
    (step,) = shop.claim()
    shop.executor.run(step)
    handle.cancel()
    shop.run("parts")
    assert shop.calls == []


def running_parent(shop, handle_of):
    """Return a job, and the delivery of its running task that has spawned a child."""
    handle = handle_of()
    (parent,) = shop.claim()
    shop.executor.run(parent)
    shop.clock.advance(1)
    return handle, parent


@pytest.mark.parametrize("outcome", [Ack(), Defer(0), None])
def test_child_waits_while_its_parent_is_asked_to_stop(shop, outcome):
    handle, parent = running_parent(shop, lambda: shop.document.enqueue("children"))
    handle.cancel()
    shop.run("parts")
    assert shop.calls == []
    assert "asked to stop" in str(shop.app.why(next(iter(shop.app.tasks(queue="parts"))).id))
    if outcome is not None:  # otherwise, the parent blocks on the child's result
        shop.settle(parent, outcome)
    shop.poll(60)
    shop.run("parts")
    assert shop.calls == ([] if outcome == Defer(0) else ["child"])


@pytest.mark.parametrize("ends_first", [False, True])
@pytest.mark.parametrize("canceller_dies", [False, True])
def test_child_outlives_a_cancellation_only_if_its_parent_has_ended_before(shop, ends_first, canceller_dies):
    steps = [shop.document.step("children"), shop.part.using(queue="idle").step("other")]
    handle, parent = running_parent(shop, lambda: shop.app.start(steps))
    cancel = (lambda: shop.store.cancel([handle.id])) if canceller_dies else handle.cancel
    for action in (cancel, lambda: shop.settle(parent, Ack()))[:: -1 if ends_first else 1]:
        action()
        shop.clock.advance(1)
    shop.run("parts")
    assert shop.calls == (["child"] if ends_first else [])


@on_each_kind
def test_deep_step_is_stopped_although_no_ending_is_pending(shop):
    """The pending endings cannot replace the read of the owners, because the reaction ends at a running owner."""
    handle = shop.document.enqueue("steps", 3)
    shop.run()
    owners = sorted(shop.app.tasks(handler="document"), key=lambda task: task.seq)
    shop.store.wake_root(owners[1].returned.workflow)
    assert [delivery.id for delivery in shop.claim()] == [owners[1].id]
    assert handle.cancel() is TaskState.CANCELLED
    assert shop.store.pending_links(10) == []
    assert shop.store.get([owners[-1].id])[0].state is TaskState.WAITING
    shop.run("parts")
    assert shop.calls == []


@on_memory
def test_operator_can_retry_the_child_of_a_cancelled_parent(shop):
    shop.broken.add("child")
    handle = shop.document.enqueue("children")
    shop.run()
    shop.run("parts")
    handle.cancel()
    shop.broken.clear()
    (child,) = shop.app.tasks(state="failed")
    assert shop.app.handle(child.id).retry()
    shop.run("parts")
    assert shop.calls == ["child"]


def test_large_cancellation_keeps_its_record_until_maintenance_has_finished_it(shop, monkeypatch):
    monkeypatch.setattr(step_pages, "MAX_STEPS_WITHOUT_LEASE", 2)
    handle = shop.document.using(retention=0).enqueue("steps", count=3)
    shop.run()
    shop.store.cancel([handle.id])
    assert react_to_pending(shop.store, leaves_large=True) == 0
    shop.store.maintain(Maintain())
    shop.run("parts")
    recover_workflows(shop.store)
    assert shop.calls == []
    assert all(task.state is TaskState.CANCELLED for task in shop.app.tasks())


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
@pytest.mark.parametrize("position", [0, 1])
def test_server_ends_a_run_at_the_step_of_a_cancelled_workflow(shop, position):
    ordered = shop.part.using(ordered_by="index")
    earlier_ids = [ordered.enqueue("earlier").id for _ in range(position)]
    handle = shop.app.start([ordered.using(priority=0).step("stopped")], queue="default")
    ordered.enqueue("later")
    shop.store.cancel([handle.id])
    deliveries = shop.claim("parts", 3)
    assert len(deliveries) == position + 2
    assert [delivery.id for delivery in resolve_deliveries(shop.store, deliveries)] == earlier_ids
    assert [task.id for task in shop.app.tasks(state="running")] == earlier_ids


# ── an order runs one family at a time ──

ENDINGS = {
    "cancel": lambda shop, handle: handle.cancel(),
    "kill": lambda shop, handle: shop.store.cancel([handle.id]),
    "purge": lambda shop, handle: shop.app.partition("default", "acme").purge(),
    "expire": lambda shop, handle: shop.poll(20),
}


@pytest.mark.parametrize(
    ("ending", "shape", "depth"),
    [("cancel", "steps", 0), ("kill", "children", 1), ("purge", "children", 0), ("expire", "steps", 1)],
)
def test_order_waits_for_the_running_step_or_child_of_a_stopped_task(shop, ending, shape, depth):
    handle = shop.ordered.using(partition="acme", deadline=10, retention=0).enqueue(shape, depth)
    shop.run()
    (part,) = shop.claim("parts")
    ENDINGS[ending](shop, handle)
    successor = shop.follow(priority=9, partition="acme")
    for _ in range(3):  # longer than the block's lease
        shop.poll(30)
        assert shop.claim() == []
    explanation = str(shop.app.why(successor.id))
    assert "waits for the running steps or children of a cancelled" in explanation
    assert "taskmq task list --state running" in explanation
    assert [task.id for task in shop.app.tasks(state="running")] == [part.id]
    shop.settle(part, Ack())
    shop.poll()
    assert [delivery.id for delivery in shop.claim()] == [successor.id]


@pytest.mark.parametrize("sequence", [1, -1])
def test_order_waits_if_one_write_cancels_a_task_and_its_last_step(shop, sequence):
    handle = shop.ordered.enqueue("steps", 1)
    shop.run()
    (part,) = shop.claim("parts")
    shop.follow()
    (step,) = (task for task in shop.app.tasks(handler="document") if task.id != handle.id)
    shop.store.cancel([handle.id, step.id][::sequence])
    shop.poll()
    assert shop.claim() == []
    shop.settle(part, Ack())
    shop.poll()
    assert len(shop.claim()) == 1


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_retried_child_waits_for_the_turn_of_its_parent(shop, monkeypatch, is_interrupted):
    shop.app.queue("default").configure(on_dead="continue")
    shop.broken.add("child")
    handle = shop.ordered.using(retry=Retry(max_attempts=1)).enqueue("children")
    for queue in ("default", "parts", "default"):
        shop.run(queue)
        shop.poll()
    assert handle.state() is TaskState.FAILED
    shop.follow()
    (successor,) = shop.claim()
    shop.broken.clear()
    if is_interrupted:  # a worker claims the child before the parent has been retried
        replay = shop.store.replay
        monkeypatch.setattr(shop.store, "replay", lambda *args: (replay(*args), shop.run("parts"))[0])
    handle.retry()
    shop.run("parts")
    assert shop.calls == []
    shop.settle(successor, Ack())
    for queue in ("default", "parts", "default"):
        shop.poll(2)
        shop.run(queue)
    assert (shop.calls, handle.state()) == (["child"], TaskState.SUCCEEDED)


@on_memory
@pytest.mark.parametrize("retried", ["step", "child"])
def test_child_of_a_retried_step_waits_for_the_turn_but_a_child_alone_does_not(shop, retried):
    shop.app.queue("default").configure(on_dead="continue")

    @shop.app.task(name="outer", ordered_by="offer")
    def outer():
        return shop.document.using(retry=Retry(max_attempts=1)).step("children")

    shop.broken.add("child")
    handle = outer.enqueue()
    for queue in ("default", "parts", "default"):
        shop.run(queue)
        shop.poll()
    assert handle.state() is TaskState.FAILED
    shop.follow()
    shop.claim()
    shop.broken.clear()
    (task,) = shop.app.tasks(handler="document" if retried == "step" else "part", state="failed")
    shop.app.handle(task.id).retry()
    shop.run("parts")
    assert shop.calls == ([] if retried == "step" else ["child"])


def test_order_is_open_after_the_cancellation_if_nothing_runs(shop):
    handle = shop.ordered.enqueue("steps")
    shop.run()
    shop.follow()
    handle.cancel()
    shop.run()
    assert shop.calls == ["next"]


def test_order_continues_after_a_minute_if_no_process_checks_it(shop):
    handle = shop.ordered.enqueue("steps")
    shop.run()
    shop.follow()
    shop.store.cancel([handle.id])
    shop.clock.advance(60)
    shop.run()
    assert shop.calls == ["next"]


@pytest.mark.parametrize("has_crashed", [False, True])
def test_retried_step_waits_for_the_turn_of_its_task(shop, has_crashed):
    shop.app.queue("default").configure(on_dead="continue")
    shop.broken.add("part 0")
    handle = shop.ordered.enqueue("steps")
    for queue in ("default", "parts", "default"):
        shop.run(queue)
    shop.follow()
    (successor,) = shop.claim()
    shop.broken.clear()
    step = shop.app.handle(next(handle.steps()).id)
    step.retry()
    if has_crashed:  # a worker claims the step, and dies before it has checked the order
        shop.store.claim(Claim(queues=["parts"], limit=1, worker="dead", lease=10**6))
        shop.poll(2)
    shop.run("parts")
    assert shop.calls == []
    assert f"waits until task {handle.id} is first" in str(shop.app.why(step.id))
    shop.settle(successor, Ack())
    shop.run()
    if has_crashed:  # the task ends only the delays of steps that have used no attempt
        shop.poll()
    for queue in ("parts", "default"):
        shop.run(queue)
    assert (shop.calls, handle.state()) == (["part 0"], TaskState.SUCCEEDED)


@on_memory
def test_wait_for_steps_is_not_listed_as_stopped_and_its_skip_warns(shop):
    handle = shop.ordered.enqueue("steps")
    shop.run()
    shop.app.partition("default", "!terms").pause()
    assert [info.code for info in stopped_partitions(shop.store, "default", 1)[0]] == ["!terms"]
    assert f"taskmq task cancel {handle.id}" in skip_warning(shop.store, "default", "!offer")


@pytest.mark.parametrize("is_released", [True, False])
def test_only_an_explicit_retry_runs_a_skipped_step(shop, is_released):
    for queue in ("default", "parts"):
        shop.store.configure_queues({queue: QueueConfig(on_dead="hold")}, overwrite=True)
    save = shop.part.using(ordered_by="text")
    upload = shop.app.task(name="upload", ordered_by="offer")(lambda: [save.step("draft"), save.step("final")])
    shop.broken.add("draft")
    handle = upload.enqueue()
    shop.run()
    shop.run("parts")
    shop.app.partition("parts", "!text").skip_head()
    shop.run("parts")
    shop.run()
    shop.broken.clear()
    assert "runs 1 skipped step again" in retry_warning(shop.store, handle.info())
    assert shop.app.partition("default", "!offer").release() if is_released else handle.retry()
    shop.run()
    shop.run("parts")
    assert shop.calls == (["final"] if is_released else ["final", "draft"])


# ── no holes ──


def _after_each_slice(shop, monkeypatch, check):
    """Cancel one task at a time, and call ``check`` after each."""

    def wrap(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args, **kwargs: (original(*args, **kwargs), check())[0])

    for module, name in ((reactions, "PAGE"), (sql_purge, "SLICE"), (redis_purge, "BATCH")):
        monkeypatch.setattr(module, name, 1)
    monkeypatch.setattr(sql_purge, "MAX_TASKS", 2)
    wrap(shop.store, "cancel")
    if hasattr(shop.store, "_pacer"):
        wrap(shop.store._pacer, "run")


REMOVALS = {
    "ids": lambda shop, task_ids: cancel_tasks(shop.store, task_ids),
    "query": lambda shop, _: shop.app.tasks(queue="parts").cancel_all(),
    "queue": lambda shop, _: shop.app.queue("parts").purge(),
    "customer": lambda shop, _: shop.app.partition("parts", "acme").purge(),
}


@pytest.mark.parametrize(
    ("removal", "head"), [("ids", "plain"), ("query", "step"), ("queue", "parked"), ("customer", "step")]
)
def test_order_is_cancelled_from_its_end(shop, monkeypatch, removal, head):
    ordered = shop.part.using(partition="acme", ordered_by="index")
    if head == "step":
        first_id = next(shop.app.start([ordered.step("first")]).steps()).id
    else:
        first_id = ordered.using(limit=Limit("provider", 1)).enqueue("first").id
    task_ids = [first_id, *(ordered.enqueue("later").id for _ in range(4))]
    if head == "parked":
        shop.part.using(priority=9, limit=Limit("provider", 1)).enqueue("holder")
        assert len(shop.claim("parts", 2)) == 1
    snapshots = []
    _after_each_slice(
        shop, monkeypatch, lambda: snapshots.append([task.state.terminal for task in shop.store.get(task_ids)])
    )
    REMOVALS[removal](shop, task_ids)
    assert {sum(snapshot) for snapshot in snapshots} >= {1, 2, 3, 4, 5}
    assert [snapshot for snapshot in snapshots if snapshot != sorted(snapshot)] == []


@on_memory
def test_stopped_step_cancels_itself_after_a_minute(shop):
    handle = shop.document.enqueue("steps")
    shop.run()
    shop.store.cancel([handle.id])
    shop.clock.advance(60)
    (step,) = shop.claim("parts")
    assert shop.executor.run(step) == Defer(0)
    assert shop.store.get([step.id])[0].cancel_requested


@pytest.mark.parametrize("shop", ["postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize("read", [lambda shop, task_id: shop.store.get([task_id]), lambda shop, _: shop.app.tasks()])
def test_read_finds_a_task_that_is_retried_between_its_statements(shop, monkeypatch, read):
    shop.broken.add("part")
    task_id, query = shop.part.enqueue("part").id, Queries.query
    shop.run("parts")

    def retry_before_the_history_is_read(queries, statement, **parameters):
        if "taskmq_history" in statement and "OFFSET" not in statement:
            monkeypatch.undo()
            with ThreadPoolExecutor(1) as pool:
                assert pool.submit(shop.store.replay, [task_id]).result() == [True]
        return query(queries, statement, **parameters)

    monkeypatch.setattr(Queries, "query", retry_before_the_history_is_read)
    assert [task and task.state for task in read(shop, task_id)] == [TaskState.QUEUED]


def test_server_keeps_the_order_of_a_cancelled_task(tmp_path_factory):
    clock, loop = FakeClock(), LoopThread()
    with closing(App("memory://")) as app:
        app._store = SteeredStore(clock, tmp_path_factory.mktemp("families"))
        shop = Shop(app, clock, loop)
        handle = shop.ordered.enqueue("children")
        shop.run()
        (child,) = shop.claim("parts")
        successor = shop.follow()
        handle.cancel()
        assert shop.claim() == []
        assert "waits for the running steps or children of a cancelled" in str(app.why(successor.id))
        shop.settle(child, Ack())
        clock.advance(1)
        react_to_all_pending(app.store._behind)  # the server's maintenance
        shop.run()
        assert shop.calls == ["next"]
    loop.stop(10)
    stop_server()


# ── rates ──


def _limit_to_three_starts(shop, setting, rate="3/h"):
    shop.store.configure_queues({"default": QueueConfig(**{setting: rate})}, overwrite=True)


@pytest.mark.parametrize(
    ("setting", "rate", "options"),
    [
        ("rate", "3/h", {}),
        ("rate", Rate(count=3, per=3600, burst=3), {"ordered_by": "offer"}),
        ("partition_rate", "3/h", {"partition": "acme"}),
        ("partition_rate", Rate(count=3, per=3600, burst=3), {"partition": "acme", "ordered_by": "offer"}),
    ],
)
def test_concluding_steps_takes_no_token(shop, setting, rate, options):
    _limit_to_three_starts(shop, setting, rate)
    handles = []
    for _ in range(4):
        handles.append(shop.document.using(**options).enqueue("steps"))
        for queue in ("default", "parts", "default"):
            shop.run(queue)
    assert len(shop.calls) == 3
    assert [handle.state() for handle in handles[:2]] == [TaskState.SUCCEEDED] * 2
    shop.poll(3700)
    shop.run()
    assert handles[2].state() is TaskState.SUCCEEDED  # it has waited while the rate was used up


@pytest.mark.parametrize("setting", ["rate", "partition_rate"])
def test_root_of_workflow_takes_no_token(shop, setting):
    _limit_to_three_starts(shop, setting)
    part = shop.part.using(queue="default", partition="acme")
    handles = []
    for number in range(4):
        handles.append(shop.app.start([part.step(f"part {number}")], partition="acme"))
        shop.run()
    assert len(shop.calls) == 3
    assert [handle.state() for handle in handles[:2]] == [TaskState.SUCCEEDED] * 2


@pytest.mark.parametrize("setting", ["rate", "partition_rate"])
def test_mixed_claim_counts_tasks_whose_arguments_look_like_returned_steps(shop, setting):
    _limit_to_three_starts(shop, setting)
    document, lookalike = shop.document.using(partition="acme"), {'"}]': "\\", "returned": {"workflow": "0" * 26}}
    concluding = document.enqueue("steps")
    shop.run()
    shop.run("parts")
    shop.poll()
    plain = document.enqueue(lookalike)
    assert {delivery.id for delivery in shop.claim(limit=5)} == {concluding.id, plain.id}
    for _ in range(2):
        document.enqueue(lookalike)
    assert len(shop.claim(limit=5)) == 1
