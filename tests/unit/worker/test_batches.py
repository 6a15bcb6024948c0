"""Workers gather the tasks of batch handlers, isolate failing items, and keep the order of partitions."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from taskmq import (
    App,
    Dead,
    Defer,
    Handle,
    InvalidArgument,
    Retry,
    RetryLater,
    TaskFailed,
    TaskMQError,
    TaskState,
    current,
)
from taskmq._stores.base import Maintain
from taskmq._stores.facts import BROKER_WITH_STATE
from taskmq._utils.clock import SystemClock
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES, rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until
from tests.unit.server.suite import SteeredStore, stop_server
from tests.unit.worker import batch_handlers
from tests.unit.worker.conftest import Site

pytestmark = pytest.mark.simulated

QUICK = Retry(max_attempts=3, base=0.001, jitter=False)
NEVER_FULL = 3600


def enqueue(task: Any, items: Any, app: App) -> list[Handle[Any]]:
    return app.enqueue_many([task.message(item) for item in items])


def finish(app: App, handles: list[Handle[Any]], **options: Any) -> list[TaskState]:
    """Run a worker until these tasks have finished, and return their states."""
    with app.worker(**options):
        until(lambda: all(handle.info().state.terminal for handle in handles), timeout=60)
    return [handle.info().state for handle in handles]


def recording(app: App, behaviour: Callable[[list[int]], Any] = lambda items: None, **options: Any) -> Any:
    """Register a batch handler that appends each call's items to its ``calls``."""
    calls: list[list[int]] = []

    @app.batch(**{"size": 8, "wait": 0.01, "retry": QUICK, "name": "handler"} | options)
    def handler(items: list[int]) -> Any:
        calls.append(list(items))
        return behaviour(items)

    handler.calls = calls  # type: ignore[attr-defined]
    return handler


def failing_on(bad: int, error: BaseException | None = None) -> Callable[[list[int]], list[int]]:
    def behaviour(items: list[int]) -> list[int]:
        if bad in items:
            raise error or ValueError("bad item")
        return items

    return behaviour


# ── gathering ──


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
@pytest.mark.parametrize("is_async", [False, True])
def test_each_item_gets_its_own_result_in_every_pool(app: App, pool: str, is_async: bool) -> None:
    sizes = []

    def function(items: list[int]) -> list[int]:
        sizes.append(len(items))
        return [item * 2 for item in items]

    async def coroutine(items: list[int]) -> list[int]:
        await asyncio.sleep(0)
        return function(items)

    task = app.batch(size=10, wait=NEVER_FULL)(coroutine if is_async else function)
    handles = enqueue(task, range(25), app)
    with app.worker(pool=pool) as worker:
        assert worker.drain(30)
    assert [handle.result() for handle in handles] == [item * 2 for item in range(25)]
    assert sorted(sizes) == [5, 10, 10]
    assert (worker.stats.started, worker.stats.succeeded) == (25, 25)


@pytest.mark.parametrize("name", IMPLEMENTATIONS)
def test_batches_are_full_and_ordered_on_every_store(name: str, app: App, tmp_path: Path) -> None:
    app._store = STORES[name](FakeClock(SystemClock().now()), tmp_path)
    task = recording(app, size=20, wait=NEVER_FULL)
    handles = enqueue(task, range(40), app)
    for first in (100, 200, 300):
        handles += enqueue(task.using(ordered_by=first, queue="ordered"), range(first, first + 40), app)
    assert set(finish(app, handles, concurrency=2, queues="default,ordered")) == {TaskState.SUCCEEDED}
    for first in (100, 200, 300):
        own = [call for call in task.calls if first <= call[0] < first + 100]
        assert own == [list(range(first, first + 20)), list(range(first + 20, first + 40))]
    assert sorted(item for call in task.calls for item in call if item < 100) == list(range(40))
    assert {len(call) for call in task.calls} == {20}


@pytest.mark.real_time
def test_batches_larger_than_one_server_claim_are_full(app: App, tmp_path: Path) -> None:
    app._store = SteeredStore(FakeClock(SystemClock().now()), tmp_path)
    try:
        task = recording(app, size=150, wait=NEVER_FULL)
        for code in (None, "x"):
            finish(app, enqueue(task.using(ordered_by=code), range(150), app)[-1:])
        assert task.calls == [list(range(150))] * 2
    finally:
        app.close()
        stop_server()


@GROUP
@pytest.mark.real_time
def test_rabbitmq_batches_unordered_tasks_and_runs_ordered_ones_alone(app: App, tmp_path: Path) -> None:
    app._store = rabbitmq_with_state(FakeClock(SystemClock().now()), tmp_path)
    app.queue("default").configure(on_dead="continue")
    task = recording(app, size=5, wait=NEVER_FULL)
    handles = enqueue(task, range(10), app)
    with app.worker(concurrency=2):
        assert [handle.result(30) for handle in handles] == [None] * 10
        enqueue(task.using(ordered_by="x"), [10, 11], app)[1].result(30)
    assert [len(call) for call in task.calls] == [5, 5, 1, 1]


def test_incomplete_batch_starts_after_wait(app: App) -> None:
    task = recording(app, wait=0.05)
    assert finish(app, enqueue(task, range(3), app)) == [TaskState.SUCCEEDED] * 3
    assert task.calls == [[0, 1, 2]]


def test_items_that_arrive_later_join_the_waiting_batch(app: App) -> None:
    task = recording(app, size=3, wait=NEVER_FULL)
    with app.worker(concurrency=1):
        for item in range(2):
            handle = task.enqueue(item)
            until(lambda handle=handle: handle.info().state is TaskState.RUNNING)
        task.enqueue(2).result(20)
    assert task.calls == [[0, 1, 2]]


def test_waiting_batch_starts_before_another_task_takes_the_last_slot(app: App) -> None:
    task = recording(app, wait=NEVER_FULL)
    other = app.task(name="other")(lambda: task.calls.append([]))
    with app.worker(concurrency=1):
        item = task.enqueue(1)
        until(lambda: item.info().state is TaskState.RUNNING)
        other.enqueue().result(20)
    assert task.calls == [[1], []]


def test_item_that_is_cancelled_while_it_waits_is_left_out(app: App) -> None:
    task = recording(app, size=3, wait=NEVER_FULL)
    with app.worker(prefetch=0):  # a call that is handed back would never fill again
        first, second = enqueue(task, [1, 2], app)
        until(lambda: second.info().state is TaskState.RUNNING)
        first.cancel()
        task.enqueue(3).result(20)
    assert (task.calls, first.info().state) == ([[2, 3]], TaskState.CANCELLED)


def test_batch_starts_before_an_item_expires(app: App) -> None:
    task = recording(app, wait=NEVER_FULL)
    with app.worker():
        handle = task.using(expires=0.5).enqueue(1)
        until(lambda: handle.info().state.terminal)


def test_store_failure_before_a_call_loses_no_item(site: Callable[..., Site]) -> None:
    deployment = site()
    task = recording(deployment.app)
    deployment.faulty.fail("extend")
    handles = enqueue(task, range(8), deployment.app)
    with deployment.app.worker():
        until(lambda: "extend" in deployment.faulty.faults.items)
        assert task.calls == []
        deployment.faulty.heal()
        handles[-1].result(20)
    assert task.calls == [list(range(8))]


def test_store_without_batch_claims_still_runs_batch_handlers(app: App) -> None:
    app.queue("default").configure(on_dead="continue")
    app.store.facts = BROKER_WITH_STATE
    task = recording(app, size=4, wait=NEVER_FULL)
    finish(app, enqueue(task, range(4), app), concurrency=1)
    finish(app, enqueue(task.using(ordered_by="x"), [4, 5], app))
    assert task.calls == [[0, 1, 2, 3], [4], [5]]


# ── failures ──


def test_failing_item_does_not_cost_the_others_an_attempt(app: App) -> None:
    events: list[tuple[str, str]] = []
    app.on("failed")(lambda context, error: events.append(("failed", context.task_id)))
    app.on("dead")(lambda context, outcome: events.append(("dead", context.task_id)))
    task = recording(app, failing_on(5))
    handles = enqueue(task, range(8), app)
    finish(app, handles)
    bad = handles.pop(5).info()
    assert [(handle.result(), handle.info().attempt) for handle in handles] == [(n, 1) for n in (0, 1, 2, 3, 4, 6, 7)]
    assert (bad.state, bad.attempt, bad.error) == (TaskState.FAILED, 3, "ValueError: bad item")
    assert task.calls[:4] == [list(range(8)), [0, 1, 2, 3], [4, 5, 6, 7], [4, 5]]
    assert events == [("failed", bad.id)] * 3 + [("dead", bad.id)]


def test_returned_exceptions_apply_to_their_items(app: App) -> None:
    def behaviour(items: list[int]) -> list[Any]:
        first = {1: ValueError("once"), 2: Dead("rejected"), 3: Defer(0), 4: RetryLater(0), 5: object()}
        return [first.get(item, "first") if len(task.calls) == 1 else "again" for item in items]

    task = recording(app, behaviour)
    handles = enqueue(task, range(6), app)
    finish(app, handles)
    assert [(info.result or info.reason, info.attempt) for info in (handle.info() for handle in handles)] == [
        *(("first", 1), ("again", 2), ("rejected", 1), ("again", 1), ("again", 2), ("result", 1))
    ]


def test_raised_retry_later_cannot_overwrite_the_items(app: App) -> None:
    def behaviour(items: list[int]) -> None:
        raise RetryLater(0, args=[99])

    handles = enqueue(recording(app, behaviour, size=2, wait=NEVER_FULL), range(2), app)
    finish(app, handles)
    assert [(handle.info().reason, handle.info().args) for handle in handles] == [("result", [0]), ("result", [1])]


def test_raised_retry_later_applies_to_the_whole_batch(app: App) -> None:
    def behaviour(items: list[int]) -> None:
        if len(task.calls) == 1:
            raise RetryLater(0)

    task = recording(app, behaviour, size=4, wait=NEVER_FULL)
    handles = enqueue(task, range(4), app)
    finish(app, handles)
    assert (task.calls, {handle.info().attempt for handle in handles}) == ([[0, 1, 2, 3]] * 2, {2})


@pytest.mark.parametrize(
    ("count", "result", "match"),
    [(3, [1, 2], "2 results for a batch of 3"), (1, [], "0 results for a batch of 1"), (2, "ab", "returned 'ab'")],
)
def test_result_of_the_wrong_shape_fails_the_batch(app: App, count: int, result: Any, match: str) -> None:
    task = recording(app, lambda items: result, size=count)
    handles = enqueue(task, range(count), app)
    finish(app, handles)
    assert len(task.calls) == 1
    for handle in handles:
        with pytest.raises(TaskFailed, match=match):
            handle.result()


def test_item_of_the_wrong_type_does_not_block_the_others(app: App) -> None:
    task = recording(app, size=4)
    handles = [task.enqueue(0), app.ref("handler").enqueue("text"), task.enqueue(2), task.enqueue(3)]
    misfit = handles.pop(1)
    assert finish(app, handles) == [TaskState.SUCCEEDED] * 3
    assert misfit.info().misfit is not None


def test_coroutine_that_times_out_is_split(app: App) -> None:
    @app.batch(size=2, timeout=0.3, retry=Retry(max_attempts=3, never=(TimeoutError,)))
    async def handler(items: list[int]) -> None:
        await asyncio.sleep(60 if 1 in items else 0)

    assert finish(app, enqueue(handler, [0, 1], app)) == [TaskState.SUCCEEDED, TaskState.FAILED]


def test_lost_lease_stops_the_call(site: Callable[..., Site], clock: FakeClock) -> None:
    deployment = site(clock, lease=0.3)
    stopped = threading.Event()

    def reaped() -> bool:
        clock.advance(1)
        deployment.faulty.inner.maintain(Maintain())
        return all(handle.info().state is TaskState.QUEUED for handle in handles)

    def behaviour(items: list[int]) -> None:
        if len(task.calls) == 1:
            deployment.faulty.hang("extend")
            until(reaped)
            deployment.faulty.heal()
            until(lambda: current().cancelled)
            stopped.set()

    task = recording(deployment.app, behaviour, ordered_by="x")
    handles = enqueue(task, range(3), deployment.app)
    assert finish(deployment.app, handles, concurrency=1) == [TaskState.SUCCEEDED] * 3
    assert stopped.is_set()
    assert task.calls == [[0, 1, 2]] * 2


# ── ordered partitions ──


def test_ordered_batch_stops_at_its_first_failure(app: App) -> None:
    def behaviour(items: list[int]) -> list[Any]:
        return [0, 1, ValueError("once")] if len(task.calls) == 1 else items

    task = recording(app, behaviour, size=5, ordered_by="x")
    handles = enqueue(task, range(7), app)
    finish(app, handles)
    assert task.calls == [[0, 1, 2, 3, 4], [2, 3, 4, 5, 6]]
    assert [handle.info().attempt for handle in handles] == [1, 1, 2, 1, 1, 1, 1]


@pytest.mark.parametrize("on_dead", ["continue", "hold"])
def test_nothing_behind_a_failing_ordered_item_succeeds_before_it_ends(app: App, on_dead: Any) -> None:
    app.queue("default").configure(on_dead=on_dead)
    task = recording(app, failing_on(5), ordered_by="x")
    handles = enqueue(task, range(8), app)
    finish(app, handles if on_dead == "continue" else handles[:6])
    assert [item for call in task.calls if 5 not in call for item in call] == [0, 1, 2, 3, 4, 6, 7][
        : 7 if on_dead == "continue" else 5
    ]
    assert task.calls[-1] == ([6, 7] if on_dead == "continue" else [5])
    assert [handle.info().attempt for handle in handles[:6]] == [1, 1, 1, 1, 1, 3]


def test_other_handlers_keep_their_position_in_the_partition(app: App) -> None:
    task = recording(app, ordered_by="x")
    other = app.task(name="other", ordered_by="x")(lambda: task.calls.append([]))
    finish(app, [*enqueue(task, [0, 1], app), other.enqueue(), *enqueue(task, [2, 3], app)])
    assert task.calls == [[0, 1], [], [2, 3]]


# ── shutdown ──


def test_shutdown_hands_back_waiting_items(app: App) -> None:
    task = recording(app, wait=NEVER_FULL)
    handles = enqueue(task, range(3), app)
    with app.worker():
        until(lambda: handles[-1].info().state is TaskState.RUNNING)
    assert {(handle.info().state, handle.info().attempt) for handle in handles} == {(TaskState.QUEUED, 0)}


@pytest.mark.parametrize("ordered_by", [None, "x"])
@pytest.mark.parametrize("cooperates", [False, True])
def test_batch_that_outlasts_the_shutdown_costs_no_attempt(app: App, ordered_by: Any, cooperates: bool) -> None:
    is_finished = threading.Event()
    task = recording(
        app, lambda items: until(lambda: is_finished.is_set() or (cooperates and current().cancelled)), size=4
    )
    handles = enqueue(task.using(ordered_by=ordered_by), range(4), app)
    with app.worker(grace=0) as worker:
        until(lambda: task.calls)
    is_finished.set()
    assert {(handle.info().state, handle.info().attempt) for handle in handles} == {(TaskState.QUEUED, 0)}
    assert worker.stats.lost == 0


# ── processes ──


def _logged(log: Path) -> list[list[int]]:
    return [json.loads(line) for line in log.read_text().splitlines()]


@pytest.mark.real_time
def test_process_pool_isolates_an_item_that_kills_its_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each half waits for a new child, and is not handed back however long that child takes to start."""
    monkeypatch.setenv("BATCH_LOG", str(tmp_path / "log"))
    monkeypatch.setenv("BATCH_IMPORT_SECONDS", "1")
    app, task = batch_handlers.app, batch_handlers.double
    handles = [task.using(retry=Retry(max_attempts=2, base=0.01)).enqueue(n) for n in (0, 1, 2, batch_handlers.KILLS)]
    finish(app, handles, pool="processes", concurrency=1, import_as="tests.unit.worker.batch_handlers:app")
    assert [(handle.result(), handle.info().attempt) for handle in handles[:3]] == [(0, 1), (2, 1), (4, 1)]
    assert "ProcessDied" in (handles[3].info().error or "")
    assert _logged(tmp_path / "log")[0] == [0, 1, 2, batch_handlers.KILLS]


@pytest.mark.parametrize("ordered_by", [None, "x"])
@pytest.mark.real_time
def test_item_that_kills_the_worker_takes_no_other_with_it(tmp_path: Path, ordered_by: str | None) -> None:
    url, log, kills = f"sqlite:///{tmp_path}/q.db", tmp_path / "log", batch_handlers.KILLS
    environment = {**os.environ, "BATCH_URL": url, "BATCH_LOG": str(log), "BATCH_LEASE": "0.5"}
    command = [sys.executable, "-m", "taskmq", "worker", "tests.unit.worker.batch_handlers:app", "--concurrency", "1"]
    with App(url) as app:
        app.queue("default").configure(on_dead="continue")
        task = app.ref("double", ordered_by=ordered_by, retry=Retry(max_attempts=2))
        handles = enqueue(task, [0, 1, kills, 3], app)
        for _ in range(2):
            assert subprocess.run(command, env=environment, capture_output=True, timeout=60, check=False).returncode
        app.batch(name="double", size=8)(lambda numbers: None)
        states = finish(app, handles)
    assert states == [TaskState.SUCCEEDED, TaskState.SUCCEEDED, TaskState.FAILED, TaskState.SUCCEEDED]
    assert (_logged(log)[0], _logged(log)[-1]) == ([0, 1, kills, 3], [kills])


# ── without a worker ──


@dataclass
class Event:
    account: str
    amount: int


def test_sandbox_batches_the_due_items_with_their_types(app: App) -> None:
    calls = []

    @app.batch(size=3, wait="1h", ordered_by=lambda event: event.account or None)
    def book(events: list[Event]) -> list[Event | ValueError]:
        calls.append([event.amount for event in events])
        return list(events)

    with Sandbox(app) as tasks:
        handles = [book.enqueue(Event("a", amount)) for amount in range(4)]
        tasks.assert_enqueued(book, Event("a", 2))
        assert tasks.run() == 4
        assert handles[1].result() == Event("a", 1)
        assert [book.enqueue(Event("", amount)) for amount in (7, 8)][1].result() == Event("", 8)
    assert calls == [[0, 1, 2], [3], [7, 8]]


def test_sandbox_raises_the_error_of_the_failing_item(app: App) -> None:
    task = recording(app, failing_on(2), retry=Retry(max_attempts=3))
    with Sandbox(app) as tasks:
        handles = enqueue(task, range(4), app)
        with pytest.raises(ValueError, match="bad item"):
            tasks.run()
        assert [handle.info().state.value for handle in handles] == ["SUCCEEDED", "SUCCEEDED", "RETRYING", "SUCCEEDED"]


def test_apply_and_eager_call_the_handler_with_one_item() -> None:
    with App("memory://", eager=True) as app:
        task = recording(app, lambda items: [KeyError(item) if item < 0 else item + 1 for item in items])
        assert (task.apply(1), task.enqueue(2).result(), task([3, 4])) == (2, 3, [4, 5])
        with pytest.raises(KeyError):
            task.apply(-1)
        assert task.calls[:2] == [[1], [2]]


def test_workflow_steps_of_a_batch_handler_receive_results(app: App) -> None:
    task = recording(app, lambda items: [item + 1 for item in items], size=2)
    with app.worker():
        assert app.start([task.step(task.step(1)), task.step(5)]).result(20) == [3, 6]


# ── bad input ──


def test_checkpoint_in_a_batch_handler_is_rejected(app: App) -> None:
    task = recording(app, lambda items: current().checkpoint("step", int))
    with pytest.raises(TaskMQError, match="not in a batch handler"):
        task.apply(1)


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"size": 0}, "batch size 0"),
        ({"size": 1001}, "batch size 1001"),
        ({"size": "8"}, "batch size"),
        ({"wait": -1}, "batch wait"),
        ({"retry": Retry(max_attempts=1)}, "cannot have max_attempts=1"),
        ({"ordered_by": lambda a, b: a}, "function of one item"),
        ({"sise": 3}, "there is no option 'sise'"),
    ],
)
def test_invalid_batch_option_is_rejected(app: App, options: dict[str, Any], match: str) -> None:
    with pytest.raises(InvalidArgument, match=match):
        recording(app, **options)


def test_invalid_use_of_a_batch_handler_is_rejected(app: App) -> None:
    task = recording(app)
    with pytest.raises(InvalidArgument, match="must take one argument"):
        app.batch(size=2, name="two")(lambda a, b: None)
    with pytest.raises(InvalidArgument, match="cannot have max_attempts=1"):
        task.using(priority=1).using(retry=Retry(max_attempts=1))
    with pytest.raises(InvalidArgument, match="'item: int' of handler"):
        task.enqueue([1, 2])
