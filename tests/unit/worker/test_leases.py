"""What a worker does with its leases: marks, heartbeats, cancels, and being fenced."""

import logging
import time
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App, QueueConfig, Retry, TaskState, current
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq.outcome import Ack
from taskmq.testing.clock import FakeClock
from tests.support.faulty import Faulty
from tests.support.signals import Gate, Record

pytestmark = pytest.mark.simulated

SHORT_LEASE = 1.5
MakeSite = Callable[..., Any]
POOLS = pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])


def beats(faulty: Faulty, count: int) -> None:
    """Wait for the given number of heartbeats that renewed a lease."""
    faulty.calls.wait_until(lambda _: len(faulty.answered("extend")) >= count, f"{count} heartbeats")


@POOLS
def test_a_last_attempt_is_marked_started_before_its_handler_runs(site: MakeSite, pool: str) -> None:
    app: App = site().app
    seen: list[bool] = []

    @app.task(retry=Retry(max_attempts=1))
    def once() -> None:
        seen.append(app.get(current().task_id).started_at is not None)

    app.enqueue_many([once.message() for _ in range(20)])
    with app.worker(pool=pool, prefetch=8) as worker:
        assert worker.drain(10)
    assert seen == [True] * 20


def test_only_started_tasks_are_marked(site: MakeSite) -> None:
    """Last attempts that wait behind a running one are not marked: a crash must not be blamed on them."""
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task(retry=Retry(max_attempts=1))
    def once() -> None:
        gate.pass_through()

    handles = app.enqueue_many([once.message() for _ in range(3)])
    with app.worker(concurrency=1, prefetch=8) as worker:
        gate.arrivals.wait()
        assert [app.get(handle.id).started_at is not None for handle in handles] == [True, False, False]
        assert [task.state for task in map(app.get, [handle.id for handle in handles])] == [TaskState.RUNNING] * 3
        gate.open()
        assert worker.drain(10)


@POOLS
def test_a_last_attempt_that_is_cancelled_before_its_start_is_marked_once_at_most(site: MakeSite, pool: str) -> None:
    """The store's refusal to let a last attempt start is final: it goes back, and the store is not asked again."""
    deployment = site()
    app: App = deployment.app
    gate = Gate()
    ran: list[int] = []

    @app.task
    def work() -> None:
        gate.pass_through()

    @app.task(retry=Retry(max_attempts=1))
    def once() -> None:
        ran.append(1)

    work.enqueue()
    prefetched = once.enqueue()
    with app.worker(pool=pool, concurrency=1, prefetch=8) as worker:
        gate.arrivals.wait()
        app.store.cancel([prefetched.id])
        gate.open()
        assert worker.drain(10)
    marks = [
        item
        for call in deployment.faulty.answered("extend")
        for item in call.params[0].items
        if item.started and item.delivery.id == prefetched.id
    ]
    assert len(marks) <= 1
    assert not ran
    assert app.get(prefetched.id).state is TaskState.CANCELLED


def test_an_earlier_attempt_costs_no_extra_call(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app

    @app.task(retry=Retry(max_attempts=2))
    def work() -> None:
        pass

    app.enqueue_many([work.message() for _ in range(20)])
    with app.worker() as worker:
        assert worker.drain(10)
    assert deployment.faulty.answered("extend") == []


@POOLS
def test_heartbeats_keep_the_lease_of_a_long_task(site: MakeSite, pool: str) -> None:
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def long() -> None:
        gate.pass_through()

    handles = app.enqueue_many([long.message() for _ in range(2)])
    options = {} if pool == "solo" else {"concurrency": 1}
    with app.worker(pool=pool, prefetch=1, **options) as worker:
        gate.arrivals.wait()
        time.sleep(3 * SHORT_LEASE)
        app.store.maintain(Maintain())
        assert app.store.claim(Claim(queues=("default",), limit=5, worker="other")).deliveries == []
        gate.open()
        assert worker.drain(10)
    assert [app.get(handle.id).epoch for handle in handles] == [1, 1]
    assert [app.get(handle.id).attempt for handle in handles] == [1, 1]


def test_a_slow_maintenance_round_delays_no_heartbeat(site: MakeSite) -> None:
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def long() -> None:
        gate.pass_through()

    handle = long.enqueue()
    deployment.faulty.hang("maintain")
    with app.worker() as worker:
        gate.arrivals.wait()
        deployment.faulty.faults.wait()
        beats(deployment.faulty, len(deployment.faulty.answered("extend")) + 5)
        gate.open()
        assert worker.drain(10)
        deployment.faulty.heal()
    assert app.get(handle.id).epoch == 1


def test_thread_timeout_sets_cancelled_flag(site: MakeSite) -> None:
    """Nothing can end a thread, so a handler that runs longer than its timeout sees ``cancelled``."""
    app: App = site().app
    saw = Record[bool]()

    @app.task(timeout=2)
    def slow() -> None:
        time.sleep(1.9)
        saw.add(current().cancelled)
        time.sleep(0.7)
        saw.add(current().cancelled)

    slow.enqueue()
    with app.worker():
        assert saw.wait(2) == [False, True]


def test_heartbeats_report_started_tasks(site: MakeSite) -> None:
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def long() -> None:
        gate.pass_through()

    handles = app.enqueue_many([long.message() for _ in range(2)])
    with app.worker(concurrency=1, prefetch=1) as worker:
        gate.arrivals.wait()
        time.sleep(SHORT_LEASE / 2)
        last = deployment.faulty.answered("extend")[-1].params[0]
        gate.open()
        assert worker.drain(10)
    assert {item.delivery.id: item.started for item in last.items} == {handles[0].id: True, handles[1].id: False}


def test_shortest_lease_sets_heartbeat_interval(site: MakeSite) -> None:
    """The worker renews three times within the shortest lease in flight, regardless of the app's lease."""
    deployment = site(lease=3600, queues={"quick": QueueConfig(lease=0.2)})
    app: App = deployment.app
    gate = Gate()

    @app.task(queue="quick")
    def long() -> None:
        gate.pass_through()

    long.enqueue()
    with app.worker() as worker:
        gate.arrivals.wait()
        beats(deployment.faulty, 3)
        gate.open()
        assert worker.drain(10)


@POOLS
def test_a_cancel_reaches_a_running_handler(site: MakeSite, pool: str) -> None:
    app: App = site(lease=SHORT_LEASE).app
    arrivals, saw = Record[str](), Record[bool]()

    @app.task
    def patient() -> None:
        arrivals.add("here")
        time.sleep(SHORT_LEASE / 2)
        saw.add(current().cancelled)
        raise ValueError("stopped half-way")

    handle = patient.enqueue()
    with app.worker(pool=pool) as worker:
        arrivals.wait()
        app.store.cancel([handle.id])
        assert saw.wait() == [True]
        assert worker.drain(10)
    assert app.get(handle.id).state is TaskState.CANCELLED


def test_a_held_task_that_is_cancelled_never_starts(site: MakeSite) -> None:
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> None:
        gate.pass_through()

    handles = app.enqueue_many([work.message() for _ in range(2)])
    with app.worker(concurrency=1, prefetch=1) as worker:
        gate.arrivals.wait()
        app.store.cancel([handles[1].id])
        time.sleep(SHORT_LEASE / 2)
        gate.open()
        assert worker.drain(10)
    assert len(gate.arrivals.items) == 1
    assert [app.get(handle.id).state for handle in handles] == [TaskState.SUCCEEDED, TaskState.CANCELLED]


def test_a_worker_whose_lease_is_lost_is_fenced(
    site: MakeSite, clock: FakeClock, caplog: pytest.LogCaptureFixture
) -> None:
    deployment = site(clock)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def slow() -> str:
        gate.pass_through()
        return "too late"

    handle = slow.enqueue()
    with app.worker(concurrency=1, prefetch=0) as worker, caplog.at_level(logging.WARNING):
        gate.arrivals.wait()
        clock.advance(31)
        (other,) = app.store.claim(Claim(queues=("default",), limit=5, worker="other")).deliveries
        assert other.epoch == 2
        gate.open()
        assert worker.drain(10)
        assert app.get(handle.id).state is TaskState.RUNNING
        assert app.store.settle(Settle(items=[Settlement(other, Ack(b'"in time"'))])) == [True]
    assert app.get(handle.id).result == "in time"
    assert "LeaseLost" in caplog.text
    assert (worker.stats.lost, worker.stats.succeeded) == (1, 0)


def test_lost_lease_sets_cancelled_flag(site: MakeSite, clock: FakeClock) -> None:
    """A running handler whose lease is lost sees ``cancelled``; a held one is never started."""
    deployment = site(clock, lease=SHORT_LEASE)
    app: App = deployment.app
    gate, saw = Gate(), Record[bool]()

    @app.task
    def slow() -> None:
        gate.pass_through()
        saw.add(current().cancelled)

    app.enqueue_many([slow.message() for _ in range(2)])
    with app.worker(concurrency=1, prefetch=1, name="mine"):
        gate.arrivals.wait()
        clock.advance(2 * SHORT_LEASE)
        assert len(app.store.claim(Claim(queues=("default",), limit=5, worker="other")).deliveries) == 2
        time.sleep(SHORT_LEASE / 2)
        gate.open()
        assert saw.wait() == [True]
    assert len(gate.arrivals.items) == 1


def test_the_worker_is_listed_while_it_lives(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app

    @app.task(queue="mail")
    def work() -> None:
        pass

    with app.worker(concurrency=3, name="w-1"):
        deployment.faulty.calls.wait_until(lambda _: deployment.faulty.answered("heartbeat"), "the first heartbeat")
        (row,) = app.store.workers()
        assert (row.id, row.queues, row.pool, row.concurrency) == ("w-1", ["mail"], "threads", 3)
        assert work.name in row.handlers
    assert app.store.workers() == []
