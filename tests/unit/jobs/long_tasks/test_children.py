"""Children: spawning, results, inheritance and cancellation."""

import asyncio
from dataclasses import dataclass

import pytest

from taskmq import App, Dead, Debounce, InvalidArgument, Partition, Retry, TaskFailed, TaskState, current
from taskmq._jobs.endings import purges
from taskmq._jobs.long_tasks import children
from taskmq.testing import Sandbox


@dataclass
class Quote:
    cents: int


def get_quote(cents: int) -> Quote:
    if cents < 0:
        raise Dead("no stock")
    return Quote(cents)


@pytest.fixture
def quote(app):
    return app.task(get_quote)


def test_parent_wakes_once_for_many_children_and_gets_typed_results(app, quote):
    runs = []

    @app.task
    def parent():
        runs.append(1)
        handles = [current().spawn(f"quote-{cents}", quote.message(cents)) for cents in range(1200)]
        return current().results(reversed(handles)) == [Quote(cents) for cents in reversed(range(1200))]

    with Sandbox(app) as tasks:
        assert (parent.enqueue().result(), len(runs), len(tasks.enqueued(quote))) == (True, 2, 1200)


def test_outcome_outlives_the_record_of_the_child(app, quote):
    @app.task
    def step_of_child():
        return {"quote": quote.step(2)}

    @app.task
    def parent():
        task = current()
        handles = [task.spawn("a", quote.using(retention=0).message(1)), task.spawn("b", step_of_child.message())]
        task.sleep("pause", "30d")
        return task.results(handles)

    with Sandbox(app) as tasks:
        handle = parent.enqueue()
        tasks.run("30d")
        assert handle.result() == [{"cents": 1}, {"quote": {"cents": 2}}]


@pytest.mark.parametrize("state", ["FAILED", "CANCELLED", "EXPIRED"])
def test_unsuccessful_child_raises_task_failed_in_every_run(app, quote, state):
    runs = []

    @app.task
    def parent():
        runs.append(1)
        delayed = quote.using(queue="paused", deadline="1h") if state == "EXPIRED" else quote.using(delay="1h")
        child = current().spawn("child", delayed.message(-1))
        with pytest.raises(TaskFailed) as raised:
            current().result(child)
        current().sleep("pause", "1h")
        return raised.value.state

    with Sandbox(app) as tasks:
        app.queue("paused").pause()
        handle = parent.enqueue()
        tasks.run("30m")
        assert (handle.status().waiting_for, len(runs)) == (["child"], 1)
        if state == "CANCELLED":
            tasks.enqueued(quote)[0].handle.cancel()
            assert handle.state() is TaskState.QUEUED
        tasks.run("3h", raise_errors=False)
        assert (handle.result(), len(runs)) == (state, 3)


def test_retried_parent_gets_the_result_of_its_retried_child(app):
    errors = [Dead("down")]

    @app.task
    def child():
        if errors:
            raise errors.pop()
        return "fixed"

    @app.task(retry=Retry(max_attempts=1))
    def parent():
        return current().result(current().spawn("child", child.message()))

    with Sandbox(app) as tasks:
        handle = parent.enqueue()
        tasks.run(raise_errors=False)
        assert tasks.enqueued(child)[0].handle.retry()
        assert handle.retry()
        assert handle.result() == "fixed"


def test_timeout_leaves_the_child_running_and_can_be_followed_by_another_wait(app, quote):
    @app.task
    async def parent():
        child = await current().aspawn("child", quote.using(delay="150m").message(1))
        for hour in range(9):
            try:
                return [hour, await current().aresult(child, timeout="1h")]
            except TimeoutError:
                continue
        return None

    with Sandbox(app) as tasks:
        handle = parent.enqueue()
        tasks.run("3h")
        assert handle.result() == [2, {"cents": 1}]


def test_concurrent_waits_for_children(app, quote):
    async def branch(cents):
        return await current().aresult(await current().aspawn(f"quote-{cents}", quote.message(cents)))

    @app.task
    async def parent():
        return [item.cents for item in await asyncio.gather(*map(branch, range(5)))]

    with Sandbox(app, replay=True) as tasks:
        assert (parent.enqueue().result(), len(tasks.enqueued(quote))) == ([0, 1, 2, 3, 4], 5)
    assert parent.apply() == [0, 1, 2, 3, 4]


def test_child_inherits_unless_it_sets_its_own(app, quote):
    low = app.task(name="low", priority=0)(lambda: None)

    @app.task
    def parent():
        current().spawn("plain", quote.message(1))
        current().spawn("own", quote.using(priority=0, partition="b", tags=["own"], headers={"x": "2"}).message(2))
        current().spawn("handler", low.message())

    options = {"priority": 7, "tags": ["t"], "headers": {"tenant": "a", "x": "1"}, "key": "k"}
    with Sandbox(app) as tasks:
        handle = parent.using(partition=Partition("a", weight=3, max_running=2), **options).enqueue()
        tasks.run()
        plain, own, handler = (app.get(item.value) for item in handle.checkpoints())
        assert app.store.enqueued[1].partition == Partition("a", weight=3, max_running=2)
    assert (plain.priority, plain.tags, plain.headers, plain.key) == (7, ["t"], options["headers"], None)
    assert (own.priority, own.partition, own.tags, own.headers) == (0, "b", ["t", "own"], {"tenant": "a", "x": "2"})
    assert (handler.priority, handler.parent) == (0, handle.id)


@pytest.mark.parametrize("scenario", ["handle", "query", "purge", "no record", "while running"])
def test_cancelling_a_parent_cancels_its_descendants(app, quote, scenario):
    @app.task(queue="middle")
    def middle():
        current().result(current().spawn("leaf", quote.using(delay="1h", queue="leaves").message(1)))

    @app.task
    def parent():
        if scenario == "while running":
            app.handle(current().task_id).cancel()
        current().result(current().spawn("middle", middle.message()))

    with Sandbox(app) as tasks:
        handle = (parent.using(retention=0) if scenario == "no record" else parent).enqueue()
        tasks.run()
        {"query": app.tasks(queue="default").cancel_all, "purge": app.queue("default").purge}.get(
            scenario, handle.cancel
        )()
        assert {task.state for task in app.tasks()} == {TaskState.CANCELLED}


@pytest.mark.parametrize("target", ["queue", "partition"])
@pytest.mark.parametrize("scenario", ["woken", "returned steps", "claimed first"])
def test_purge_cancels_the_children_of_the_parents_that_it_cancels(app, quote, target, scenario, monkeypatch):
    delayed = quote.using(delay="1h", queue="other")

    @app.task(partition="tenant")
    def parent():
        current().spawn("child", delayed.message(1))
        return delayed.step(2) if scenario == "returned steps" else current().receive("approval")

    with Sandbox(app) as tasks:
        handle = parent.enqueue()
        tasks.run()
        if scenario != "returned steps":
            handle.send("approval", True)
            assert handle.state() is TaskState.QUEUED
        if scenario == "claimed first":
            disarm = purges.disarm_workflows
            monkeypatch.setattr(purges, "disarm_workflows", lambda *args: (disarm(*args), tasks.run())[0])
        (app.queue("default") if target == "queue" else app.partition("default", "tenant")).purge()
        (child,) = [task for task in app.tasks() if task.parent == handle.id and task.args == [1]]
        assert child.state is (TaskState.SCHEDULED if scenario == "claimed first" else TaskState.CANCELLED)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda task, quote: task.spawn("a", quote.using(ordered_by="order").message(1)), "would deadlock"),
        (lambda task, quote: task.spawn("a", quote.using(debounce=Debounce("k", 1)).message(1)), "debounced"),
        (lambda task, quote: task.spawn("a", quote), r"task\.message"),
        (lambda task, quote: task.result(quote.enqueue(1)), "not a child"),
        (lambda task, quote: [task.spawn(name, quote.message(1)) for name in "abc"], "limit of 2 children"),
    ],
)
def test_bad_child_fails_the_parent_once(app, quote, call, message, monkeypatch):
    monkeypatch.setattr(children, "MAX_CHILDREN", 2)
    parent = app.task(name="parent", ordered_by="order")(lambda: call(current(), quote))
    with Sandbox(app) as tasks:
        handle = parent.enqueue()
        with pytest.raises(InvalidArgument, match=message):
            tasks.run()
        assert handle.state() is TaskState.FAILED


def test_oversized_result_of_a_child_is_a_permanent_error():
    app = App("memory://", max_result=400_000)
    child = app.task(name="child")(lambda: "x" * 300_000)
    parent = app.task(name="parent")(lambda: current().result(current().spawn("child", child.message())))
    with Sandbox(app) as tasks:
        handle = parent.enqueue()
        with pytest.raises(InvalidArgument, match="a parent takes 262,144"):
            tasks.run()
        assert handle.state() is TaskState.FAILED
