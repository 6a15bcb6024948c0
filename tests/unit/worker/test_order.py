"""The start order inside a worker: priority, aging, runs and hand-backs."""

import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq import App, Defer, QueueConfig, Retry, RetryLater, TaskState, current
from taskmq._model.message import Delivery
from taskmq._stores.base import Claim, Settlement
from taskmq.outcome import Yield
from taskmq.testing.clock import FakeClock
from tests.support.faulty import Call, Faulty
from tests.support.signals import Gate, Record
from tests.support.waiting import until

pytestmark = pytest.mark.simulated

MakeSite = Callable[..., Any]
POOLS = pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])


def settled(faulty: Faulty, kind: type) -> list[Settlement]:
    """Everything of this kind that was settled, in order."""
    return [
        item
        for call in faulty.calls.items
        if call.operation in ("settle", "settle_and_claim")
        for item in call.params[0].items
        if type(item.outcome) is kind
    ]


def brought(calls: list[Call]) -> list[list[Delivery]]:
    """The deliveries of each claim among these calls."""
    claims = [call for call in calls if call.operation in ("claim", "settle_and_claim")]
    return [(call.answer if call.operation == "claim" else call.answer[1]).deliveries for call in claims]


def claimed(calls: list[Call]) -> int:
    """How many deliveries these calls have brought."""
    return sum(map(len, brought(calls)))


@POOLS
@pytest.mark.parametrize(
    ("order", "first"), [("aging", ["old", "fresh"]), ("strict", ["fresh", "old"])], ids=["aging", "strict"]
)
def test_an_old_task_of_an_aging_queue_starts_before_a_fresh_urgent_one(
    site: MakeSite, clock: FakeClock, pool: str, order: str, first: list[str]
) -> None:
    """In an aging queue, 271 s of waiting beat nine levels of priority, inside the worker too."""
    app: App = site(clock, queues={"q": QueueConfig(order=order, aging_step=30.0)}).app
    started: list[str] = []

    @app.task(queue="q")
    def note(name: str) -> None:
        started.append(name)

    note.using(priority=0).enqueue("old")
    clock.advance(271)
    note.using(priority=9).enqueue("fresh")
    options = {} if pool == "solo" else {"concurrency": 1}
    with app.worker(pool=pool, prefetch=16, **options) as worker:
        assert worker.drain(10)
    assert started == first


def test_aging_order_holds_among_many_held_tasks(site: MakeSite, clock: FakeClock) -> None:
    """One thread with prefetch 16 starts an aging queue's tasks in the order of the claim rule."""
    app: App = site(clock, queues={"q": QueueConfig(order="aging", aging_step=30.0, share=None)}).app
    started: list[tuple[int, int]] = []

    @app.task(queue="q")
    def note(age: int, priority: int) -> None:
        started.append((age, priority))

    tasks = [(age, priority) for age in (300, 200, 100, 0) for priority in (0, 4, 9)]
    for age in (300, 200, 100, 0):
        for priority in (0, 4, 9):
            note.using(priority=priority).enqueue(age, priority)
        clock.advance(100)
    with app.worker(concurrency=1, prefetch=16) as worker:
        assert worker.drain(10)
    assert started == sorted(tasks, key=lambda task: -task[0] - 30 * task[1])


def test_an_urgent_task_overtakes_held_ones(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    gate, started = Gate(), Record[str]()

    @app.task
    def note(name: str) -> None:
        if name == "first":
            gate.pass_through()
        started.add(name)

    app.enqueue_many([note.message(name) for name in ("first", "a", "b", "c")])
    with app.worker(concurrency=1, prefetch=8) as worker:
        gate.arrivals.wait()
        note.using(priority=9).enqueue("urgent")
        deployment.faulty.calls.wait_until(lambda calls: claimed(calls) == 5, "the claim of the urgent task")
        until(lambda: worker._queue.available_count() == 4)
        gate.open()
        assert worker.drain(10)
    assert started.items == ["first", "urgent", "a", "b", "c"]


@POOLS
def test_prefetched_tasks_behind_long_task_are_released(site: MakeSite, pool: str) -> None:
    """What is held longer than 20 ms behind a long task goes back, last first, and others get it in order."""
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work(number: int) -> None:
        if number == 0:
            gate.pass_through()

    options = {} if pool == "solo" else {"concurrency": 1}
    worker = app.worker(pool=pool, **options)
    worker._settling.run_time = 0.0001  # as if many short tasks had run, so that the first claim prefetches
    with worker:
        first, *prefetched = app.enqueue_many([work.message(number) for number in range(11)])
        prefetched_ids = [handle.id for handle in prefetched]
        gate.arrivals.wait()
        time.sleep(0.05)
        assert [item.delivery.id for item in settled(deployment.faulty, Yield)] == prefetched_ids[::-1]
        other = app.store.claim(Claim(queues=("default",), limit=20, worker="other"))
        assert [delivery.id for delivery in other.deliveries] == prefetched_ids
        assert all(delivery.attempt == 1 for delivery in other.deliveries)
        gate.open()
        first.result(timeout=10)


def test_a_fixed_prefetch_keeps_what_it_holds(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work(number: int) -> None:
        if number == 0:
            gate.pass_through()

    app.enqueue_many([work.message(number) for number in range(6)])
    with app.worker(concurrency=1, prefetch=5) as worker:
        gate.arrivals.wait()
        time.sleep(5)
        gate.open()
        assert worker.drain(10)
    assert settled(deployment.faulty, Yield) == []


def test_fixed_prefetch_is_kept_after_a_batch_has_waited_for_a_slot(site: MakeSite) -> None:
    """The claim that ends the gathering fills both slots, so the batch is a third job in flight."""
    app: App = site().app
    work = app.task(name="work")(lambda: time.sleep(1))
    app.batch(name="index", size=3, wait=5)(lambda items: time.sleep(1))
    app.handlers["index"].enqueue(1)
    app.enqueue_many([work.message() for _ in range(12)])
    with app.worker(concurrency=2, prefetch=0):
        time.sleep(3.5)
        assert len(list(app.tasks(state=TaskState.RUNNING))) == 2


@POOLS
def test_ordered_partitions_run_in_enqueue_order(site: MakeSite, pool: str) -> None:
    app: App = site().app
    order: dict[str, list[int]] = defaultdict(list)
    running: dict[str, int] = defaultdict(int)
    concurrency_samples = Record[int]()

    @app.task
    def note(code: str, number: int) -> None:
        running[code] += 1
        concurrency_samples.add(running[code])
        order[code].append(number)
        running[code] -= 1

    codes = ["a", "b", "c"]
    app.enqueue_many([note.using(ordered_by=code).message(code, n) for n in range(100) for code in codes])
    options = {} if pool == "solo" else {"concurrency": 8}
    with app.worker(pool=pool, prefetch=64, **options) as worker:
        assert worker.drain(20)
    assert all(order[code] == list(range(100)) for code in codes)
    assert max(concurrency_samples.items) == 1


@POOLS
def test_a_failing_head_runs_again_before_its_followers(site: MakeSite, pool: str) -> None:
    app: App = site().app
    started: list[tuple[str, int]] = []

    @app.task(retry=Retry(max_attempts=3, base=0))
    def note(name: str) -> None:
        attempt = current().attempt
        started.append((name, attempt))
        if name == "A" and attempt < 3:
            raise ValueError("not yet")

    app.enqueue_many([note.using(ordered_by="x").message(name) for name in "ABC"])
    options = {} if pool == "solo" else {"concurrency": 4}
    with app.worker(pool=pool, prefetch=16, **options) as worker:
        assert worker.drain(10)
    assert started == [("A", 1), ("A", 2), ("A", 3), ("B", 1), ("C", 1)]


@POOLS
def test_next_ordered_task_waits_for_stored_outcome(site: MakeSite, pool: str) -> None:
    deployment = site()
    app: App = deployment.app
    started: Record[str] = Record()

    @app.task
    def note(name: str) -> None:
        started.add(name)

    app.enqueue_many([note.using(ordered_by="x").message(name) for name in "AB"])
    deployment.faulty.fail("settle", "settle_and_claim")
    with app.worker(pool=pool, prefetch=16) as worker:
        deployment.faulty.faults.wait(3)
        assert started.items == ["A"]
        deployment.faulty.heal()
        assert worker.drain(10)
    assert started.items == ["A", "B"]


def test_a_worker_claims_nothing_that_may_not_start(site: MakeSite) -> None:
    """Of an ordered partition the worker holds one task, so that a failure of it concerns no other."""
    deployment = site()
    app: App = deployment.app

    @app.task
    def note(name: str) -> None: ...

    handles = app.enqueue_many([note.using(ordered_by="x").message(name) for name in "ABC"])
    with app.worker(concurrency=2, prefetch=16) as worker:
        assert worker.drain(10)
    assert [[delivery.id for delivery in batch] for batch in brought(deployment.faulty.calls.items) if batch] == [
        [h.id] for h in handles
    ]


def test_unrequested_ordered_followers_are_released(site: MakeSite) -> None:
    """A store that fills empty places with followers, asked or not, still gets its partitions worked off in order."""
    deployment = site()
    app: App = deployment.app
    started: list[int] = []
    inner = deployment.faulty.inner
    claim, both = inner.claim, inner.settle_and_claim
    inner.claim = lambda params: claim(replace(params, runs=True))
    inner.settle_and_claim = lambda settle, params: both(settle, replace(params, runs=True))

    @app.task
    def note(number: int) -> None:
        started.append(number)

    app.enqueue_many([note.using(ordered_by="x").message(number) for number in range(20)])
    with app.worker(concurrency=4, prefetch=16) as worker:
        assert worker.drain(10)
    assert started == list(range(20))
    assert settled(deployment.faulty, Yield)


@POOLS
@pytest.mark.parametrize("signal", [RetryLater, Defer])
def test_blocked_partition_starts_no_tasks(site: MakeSite, pool: str, signal: type[Exception]) -> None:
    deployment = site()
    app: App = deployment.app
    started: Record[int] = Record()

    @app.task
    def call(number: int) -> None:
        started.add(number)
        if number == 2:
            raise signal(3600, partition=True)

    @app.task
    def other() -> None: ...

    calls = app.enqueue_many([call.using(partition="api").message(number) for number in range(10)])
    last = other.enqueue()
    with app.worker(pool=pool, prefetch=50, **({} if pool == "solo" else {"concurrency": 1})) as worker:
        last.result(timeout=10)
        assert worker.drain(10)
    assert started.items == [0, 1, 2]
    assert [task.attempt for task in map(app.get, (call.id for call in calls[3:]))] == [0] * 7


def test_sixteen_threads_run_sixteen_partitions(site: MakeSite) -> None:
    """Runs only fill idle slots: with 16 partitions and 16 threads, all partitions run concurrently."""
    app: App = site().app
    gate = Gate()

    @app.task
    def work(code: str) -> None:
        gate.pass_through(code)

    app.enqueue_many([work.using(ordered_by=f"p{n % 16}").message(f"p{n % 16}") for n in range(64)])
    with app.worker(concurrency=16, prefetch=0) as worker:
        together = gate.arrivals.wait(16)
        gate.open()
        assert worker.drain(10)
    assert len(set(together)) == 16
