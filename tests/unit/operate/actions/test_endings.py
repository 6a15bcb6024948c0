"""Hooks, parents, children and steps follow the stored record of a task, on every store and through a server."""

import threading
from contextlib import closing
from contextvars import ContextVar

import pytest

from taskmq import App, Dead, Retry, TaskFailed, TaskState, TransportError, current, outcome
from taskmq._jobs.endings import reactions
from taskmq._jobs.endings.reactions import react_to_all_pending
from taskmq._model import envelope
from taskmq._model.ids import new_id
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._stores.common import aborted
from taskmq._worker.services import ending_hooks, endings, hook_threads, maintenance
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.support.faulty import Faulty
from tests.support.waiting import until
from tests.unit.server.suite import SteeredStore, stop_server

ONCE = Retry(max_attempts=1)
on_direct_stores = pytest.mark.parametrize("app", WITH_CLUSTER, indirect=True)
on_memory = pytest.mark.parametrize("app", ["memory"], indirect=True)


class WithoutEndings:
    """A third-party store that was written before pending endings existed."""

    finish_endings = None

    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        return getattr(self._store, name)

    def settle_and_claim(self, settle, claim):
        return self.settle(settle), self._store.claim(claim)

    def settle(self, params):
        results = self._store.settle(Settle(items=[Settlement(item.delivery, item.outcome) for item in params.items]))
        self._store.finish_endings(self._store.pending_links(100))
        return results


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture(params=[*WITH_CLUSTER, "server"])
def app(request, clock, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(endings, "POLL_INTERVAL", 0.05)
    monkeypatch.setattr(ending_hooks, "POLL_INTERVAL", 0.05)
    folder = tmp_path_factory.mktemp("endings")
    with closing(App("memory://", lease="1h")) as app:
        app._store = (STORES | {"server": SteeredStore})[request.param](clock, folder)
        yield app


def teardown_module():
    stop_server()


def record_hooks(app):
    calls = []
    app.on("dead")(lambda context, ended: calls.append(("dead", context.task_id, ended.reason)))
    if app.store.name != "server":
        app.on("aborted")(lambda task: calls.append(("aborted", task.id, task.state)))
    return calls


def claim(app, queue="default"):
    (delivery,) = app.store.claim(Claim(queues=[queue], limit=1, worker="other", lease=10**10)).deliveries
    return delivery


def take_over(app, clock, queue="default"):
    """Let the running task's lease expire, and claim the task as another worker."""
    clock.advance(3601)
    app.store.maintain(Maintain(reap_until=clock.now()))
    return claim(app, queue)


def add_family(app, **child_options):
    """Register a parent that returns its child's result or state."""

    @app.task(name="parent")
    def parent():
        try:
            return current().result(current().spawn("child", app.ref("child", **child_options).message()))
        except TaskFailed as error:
            return str(error.state)

    return parent


def child_of(app, parent):
    until(lambda: parent.state() is TaskState.RETRYING)
    (child,) = [task for task in app.tasks() if task.parent == parent.id]
    return app.handle(child.id)


# ── hooks ──


@pytest.mark.parametrize("fails", [False, True])
def test_attempt_that_has_lost_its_task_reaches_no_hook_and_no_parent(app, clock, fails):
    calls, started, may_end = record_hooks(app), threading.Event(), threading.Event()

    @app.task(name="child", queue="children")
    def child():
        started.set()
        may_end.wait(30)
        if fails:
            raise Dead("declined")
        return "declined"

    parent = add_family(app, queue="children").enqueue()
    with app.worker(concurrency=1, prefetch=0, grace=0) as worker:
        assert started.wait(30)
        child_of(app, parent)
        app.queue("default").pause()
        delivery = take_over(app, clock, "children")
        may_end.set()
        until(lambda: worker.stats.lost)
        app.store.settle(Settle(items=[Settlement(delivery, outcome.Ack(b'"paid"'))]))
        app.queue("default").resume()
        assert parent.result(30) == "paid"
    assert calls == []


@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.CANCELLED, TaskState.EXPIRED])
def test_failed_attempt_reaches_the_hook_of_its_record(app, clock, state):
    calls = record_hooks(app)

    @app.task(retention=0, failed_retention=0)
    def job():
        if state is TaskState.CANCELLED:
            app.handle(current().task_id).cancel()
        clock.advance(61 * (state is TaskState.EXPIRED))
        raise Dead("declined")

    handle = job.using(deadline=60).enqueue()
    expected = [("dead", handle.id, "declined")] if state is TaskState.FAILED else [("aborted", handle.id, state)]
    expected = [call for call in expected if app.store.name != "server" or call[0] == "dead"]
    with app.worker() as worker:
        assert worker.drain(30)
        until(lambda: calls == expected)
    app.store.maintain(Maintain())
    assert (calls, app.store.get([handle.id])) == (expected, [None])


def test_dead_is_called_by_another_worker_if_the_first_dies_after_the_settle(app, clock):
    seen = []
    app.on("dead")(lambda context, ended: seen.append((context.handler, context.attempt, context.headers, ended)))
    app.task(name="job")(lambda: None).using(headers={"tenant": "a"}, retention=0, failed_retention=0).enqueue()
    failure = outcome.Dead("declined", "E: no funds", "frames")
    app.store.settle(Settle(items=[Settlement(claim(app), failure, reports_death=True)]))
    clock.advance(11)
    with app.worker():
        until(lambda: seen and not list(app.tasks()))
    assert seen == [("job", 1, {"tenant": "a"}, failure)]


@on_memory
def test_worker_without_the_hook_drops_old_reports(app, clock, monkeypatch):
    monkeypatch.setattr(maintenance, "OLD_REPORTS_INTERVAL", 0.0)
    app.store.declare_aborted_hook(["default"], aborted.DECLARATION_TTL)
    app.ref("job").enqueue().cancel()
    assert aborted.drop_old_reports(app.store, 10) == 0
    clock.advance(8 * 86400)
    with app.worker(queues="default"):
        until(lambda: not app.store.aborted(["default"], 10))


@on_memory
@pytest.mark.parametrize("event", ["dead", "aborted"])
def test_hook_that_could_not_be_called_is_called_later(app, clock, event, monkeypatch):
    calls, errors, fire = record_hooks(app), [RuntimeError("the event loop is closed")], type(app.hooks).fire

    def fire_after_one_error(hooks, name, *args, **options):
        if name == event and errors:
            raise errors.pop()
        fire(hooks, name, *args, **options)

    def has_called():
        clock.advance(11)
        return calls

    monkeypatch.setattr(type(app.hooks), "fire", fire_after_one_error)
    handle = app.task(name="job", retry=ONCE)(lambda: 1 / 0).enqueue()
    if event == "aborted":
        handle.cancel()
    with app.worker():
        until(has_called)
    assert (errors, calls[0][:2]) == ([], (event, handle.id))


@on_direct_stores
def test_cancelled_workflow_reaches_aborted_once(app):
    with closing(App("memory://")) as shop:
        shop._store = app.store
        calls = record_hooks(shop)
        job = shop.task(name="job")(lambda *_: None).using(delay="1h")
        workflow = shop.start(job.step(job.step()), key="order")
        assert shop.start(job.step(job.step()), key="order", tags=["again"]).duplicate
        assert workflow.cancel()
        last = job.enqueue()
        last.cancel()
        expected_ids = {last.id, workflow.id}
        with shop.worker():
            until(lambda: len(calls) >= len(expected_ids))
        assert sorted(calls) == [("aborted", task_id, TaskState.CANCELLED) for task_id in sorted(expected_ids)]
        assert workflow.info().delete_at is not None
        assert [step.state for step in workflow.steps()] == [TaskState.CANCELLED] * 2


def test_sandbox_calls_aborted_and_runs_the_tasks_that_it_enqueues():
    app, released = App("memory://"), []
    release = app.task(name="release")(lambda state: released.append(state))

    @app.on("aborted")
    async def enqueue_release(task):
        await release.aenqueue(str(task.state))

    with Sandbox(app) as sandbox:
        release.enqueue("never").cancel()
        release.using(delay="1h", deadline="2h", ordered_by="paused").enqueue("never")
        app.partition("default", "!paused").pause()
        sandbox.run("3h")
    assert released == ["CANCELLED", "EXPIRED"]


@on_direct_stores
def test_skipped_task_reaches_aborted_and_its_parent(app):
    calls = record_hooks(app)
    parent = add_family(app, queue="children", ordered_by="a").enqueue()
    with app.worker(queues="default"):
        child = child_of(app, parent)
        assert app.partition("children", "!a").skip_head()
        assert parent.result(30) == "FAILED"
    with app.worker(queues="children"):
        until(lambda: calls)
    assert calls == [("aborted", child.id, TaskState.FAILED)]


@on_memory
@pytest.mark.parametrize("pool", ["threads", "asyncio", "solo"])
def test_dead_follows_the_settle_with_the_variables_from_before_after_run(app, pool):
    variable, seen = ContextVar("variable"), []
    app.on("before_run")(lambda context: variable.set("bound"))
    app.on("after_run")(lambda context, ended: variable.set("released"))
    app.on("dead")(lambda context, ended: 1 / 0)
    app.on("dead")(lambda context, ended: seen.append((variable.get(), app.get(current().task_id).state)))

    @app.task(retry=ONCE)
    async def job():
        raise ValueError

    job.enqueue()
    with app.worker(pool=pool) as worker:
        assert worker.drain(30)
        assert seen == [("bound", TaskState.FAILED)]


@on_memory
@pytest.mark.parametrize("event", ["dead", "aborted"])
def test_hook_that_hangs_delays_nothing_else_and_is_reported(app, event, monkeypatch, caplog):
    monkeypatch.setattr(hook_threads, "HANGS_AFTER", 0.2)
    released, returned_ids = threading.Event(), []
    job = app.task(name="child", retry=ONCE)(lambda: 1 / 0)

    @app.on(event)
    def hook(subject, *_):
        task_id = subject.task_id if event == "dead" else subject.id
        if task_id not in quick_ids:
            released.wait(30)
        returned_ids.append(task_id)

    def end_all(count):
        handles = [job.using(delay=0 if event == "dead" else 60).enqueue() for _ in range(count)]
        return [handle.id for handle in handles if event == "dead" or handle.cancel()]

    hanging_ids, quick_ids = end_all(25), set()
    quick_ids.update(end_all(3))
    parent = add_family(app, retry=ONCE).enqueue()
    with app.worker(concurrency=1) as worker:
        try:
            until(lambda: quick_ids <= set(returned_ids))
            assert parent.result(30) == "FAILED"
            until(lambda: f"a hook of {event} has not returned" in caplog.text)
            assert f"a hook of {event} that has not returned" in worker._row().problems[0]
        finally:
            released.set()
    assert [returned_ids.count(task_id) for task_id in hanging_ids] == [1] * 25


# ── parents and children ──


@pytest.mark.parametrize("ending", ["success", "cancel", "purge", "expiry"])
def test_parent_learns_of_every_ending_without_reading_the_record(app, clock, ending):
    """The store's clock stands almost still, so the parent's own check of its children is never due."""
    parent = add_family(app, queue="children", retention=0, expires=1).enqueue()
    with app.worker(queues="default"):
        child = child_of(app, parent)
        if ending == "success":
            app.store.settle(Settle(items=[Settlement(claim(app, "children"), outcome.Ack(b"7"))]))
        elif ending == "expiry":
            clock.advance(2)
            app.store.maintain(Maintain())
            react_to_all_pending(getattr(app.store, "_behind", app.store))  # this server does not sweep by itself
        else:
            child.cancel() if ending == "cancel" else app.queue("children").purge()
        assert parent.result(30) == {"success": 7, "expiry": "EXPIRED"}.get(ending, "CANCELLED")


@on_direct_stores
@pytest.mark.parametrize("operation", ["cancel", "purge"])
def test_workers_complete_an_interrupted_cancellation(app, operation):
    leaf = app.task(name="leaf", queue="leaves")(lambda: None)

    @app.task(name="child", queue="children")
    def child():
        current().spawn("leaf", leaf.message())
        return leaf.step()

    parent = add_family(app, queue="children").using(retention=0).enqueue()
    with app.worker(queues="default,children") as worker:
        assert worker.drain(30)
    store = app._store
    app._store = faulty = Faulty(store)
    faulty.lose_answers("cancel", "cancel_waiting")
    with pytest.raises(TransportError):
        app.handle(parent.id).cancel() if operation == "cancel" else app.queue("default").purge()
    app._store = store
    with app.worker(queues="default"):
        until(lambda: [task.state for task in app.tasks()] == [TaskState.CANCELLED] * 3)


@on_memory
@pytest.mark.parametrize("succeeds", [False, True])
def test_children_of_a_running_parent_follow_its_record(app, succeeds):
    @app.task
    def parent():
        current().spawn("child", app.ref("child", queue="children").message())
        app.handle(current().task_id).cancel()
        if not succeeds:
            raise ValueError

    parent.enqueue()
    with app.worker(queues="default") as worker:
        assert worker.drain(30)
    react_to_all_pending(app.store)
    assert [task.state for task in app.tasks(queue="children")] == ["QUEUED" if succeeds else "CANCELLED"]


@on_memory
@pytest.mark.simulated
def test_outcomes_of_children_share_their_store_calls(app):
    child = app.task(name="child", queue="children")(lambda number: number)

    @app.task
    def parent():
        return sum(current().results([current().spawn(f"child-{n}", child.message(n)) for n in range(300)]))

    handle = parent.enqueue()
    with app.worker(queues="default") as worker:
        assert worker.drain(30)
    app._store = faulty = Faulty(app._store)
    with app.worker(queues="children", prefetch=100) as worker:
        assert worker.drain(30)
    assert faulty.answered("send_message") == []
    assert len(faulty.answered("finish_endings")) <= len(faulty.answered("settle_and_claim")) < 150
    with app.worker(queues="default"):
        assert handle.result(30) == sum(range(300))


def test_only_the_parent_field_marks_a_body_as_a_child():
    parent_id = new_id()
    assert envelope.Envelope.__struct_fields__[-1] == "parent"
    assert envelope.parent_of(envelope.encode(envelope.Envelope(parent=parent_id, external_id="x"))) == parent_id
    for fields in ({"headers": {"parent": parent_id}}, {"attachment": f'"parent":"{parent_id}'}, {}):
        assert not envelope.has_parent(envelope.encode(envelope.Envelope(**fields)))


# ── steps ──


@on_direct_stores
@pytest.mark.parametrize("route", ["cancel", "release", "older version"])
def test_step_of_a_cancelled_workflow_never_runs_again(app, route, monkeypatch):
    runs = []
    charge = app.task(name="charge", retry=ONCE, ordered_by=lambda name: "a")(lambda name: runs.append(name) or 1 / 0)
    app.queue("default").configure(on_dead="hold")
    workflow = app.start([charge.step("step"), app.task(name="pack", queue="other")(lambda: None).step()])
    charge.enqueue("next")
    with app.worker(queues="default") as worker:
        assert worker.drain(30)
        if route != "cancel":  # a cancellation by version 1.6 leaves the hold
            monkeypatch.setattr(reactions, "end_holds_of_cancelled", lambda *_: None)
        workflow.cancel()
        if route == "release":
            assert app.partition("default", "!a").release()
        elif route == "older version":
            assert app.store.release_partition("default", "!a")
        assert worker.drain(30)
    assert runs == ["step", "next"]
    assert next(iter(workflow.steps())).state == ("CANCELLED" if route == "older version" else "FAILED")


# ── stores that record no endings ──
