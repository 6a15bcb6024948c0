"""A worker's recovery from crashes of other workers, rejected requests, lost responses and lost data."""

import asyncio
import logging
import sqlite3
import threading
import time
from contextlib import closing
from functools import partial

import pytest

from taskmq import App, QueueConfig, RequestRejected, Retry, TaskMQError, TaskState, TransportError, current
from taskmq._rules.lease import MAX_BLAMED
from taskmq._stores.base import Claim, Extend, Renewal, Settle, Settlement
from taskmq._worker.claiming import isolation
from taskmq._worker.core import problems
from taskmq._worker.execution import loop
from taskmq.outcome import Ack, Dead, Yield
from taskmq.outcome import Retry as RetryOutcome
from taskmq.schedules import list_schedules
from tests.support.waiting import until

pytestmark = pytest.mark.simulated


# ── tasks that were in a crash ──


def crash(app, clock, count):
    """Start this many tasks in a worker that then dies."""
    deliveries = app.store.claim(Claim(queues=["default"], limit=count, worker="dead")).deliveries
    app.store.extend(Extend(items=[Renewal(delivery, started=True) for delivery in deliveries]))
    clock.advance(31)


@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_last_attempt_after_crash_runs_alone(site, clock, pool):
    app, running, neighbours = site(clock).app, set(), {}

    @app.task(retry=Retry(max_attempts=2))
    def work(name):
        running.add(name)
        seen = set(running)
        time.sleep(0.05)
        neighbours[name] = (seen | running) - {name}
        running.remove(name)

    app.enqueue_many(work.message(f"suspect-{number}") for number in range(3))
    crash(app, clock, 3)
    app.enqueue_many(work.message(f"fresh-{number}") for number in range(8))
    with app.worker(concurrency=4, pool=pool) as worker:
        assert worker.drain(3)
    assert len(neighbours) == 11
    assert [neighbours[f"suspect-{number}"] for number in range(3)] == [set()] * 3
    assert any(neighbours.values())


def test_tasks_with_attempts_to_spare_run_together_after_crash(site, clock):
    app, barrier = site(clock).app, threading.Barrier(3)
    work = app.task(name="work")(lambda: barrier.wait(3))
    handles = app.enqueue_many(work.message() for _ in range(3))
    crash(app, clock, 3)
    with app.worker(concurrency=3) as worker:
        assert worker.drain(3)
    assert [(handle.state(), handle.info().attempt) for handle in handles] == [(TaskState.SUCCEEDED, 2)] * 3


def test_task_behind_an_isolated_task_starts_after_that_task(site, clock):
    """The store assumes that the first task has started, so a crash of the second would count against the first."""
    app, started_names = site(clock).app, []
    work = app.task(name="work", retry=Retry(max_attempts=20))(lambda name: started_names.append(name))
    work.enqueue("suspect")
    for _ in range(MAX_BLAMED - 1):
        crash(app, clock, 1)
    work.enqueue("fresh")
    with app.worker(concurrency=2) as worker:
        assert worker.drain(3)
    assert started_names == ["suspect", "fresh"]


def test_ten_tasks_run_alone_for_thirty_seconds_after_their_second_crash(site, clock, caplog):
    app, starts = site(clock).app, []

    @app.task(retry=Retry(max_attempts=50))
    def work():
        starts.append(time.monotonic())
        time.sleep(40)

    app.enqueue_many(work.message() for _ in range(12))
    crash(app, clock, 12)
    crash(app, clock, 12)
    with app.worker(concurrency=12) as worker:
        assert worker.drain(600)
    assert sum("runs alone now" in message for message in caplog.messages) == 10
    assert starts[1] - starts[0] == pytest.approx(isolation.QUIET_PERIOD, abs=2)


def test_task_behind_an_isolated_last_attempt_does_not_wait(site, clock):
    app, started_names = site(clock).app, []
    work = app.task(name="work", retry=Retry(max_attempts=2))(lambda name: started_names.append(name))
    work.enqueue("suspect")
    crash(app, clock, 1)
    work.enqueue("fresh")
    with app.worker(concurrency=2) as worker:
        assert worker.drain(3)
    assert started_names == ["fresh", "suspect"]


@pytest.mark.parametrize("pool", ["threads", "asyncio", "solo"])
@pytest.mark.parametrize("first_task", ["last attempt", "has crashed", "ordinary"])
def test_repeated_claim_is_marked_if_another_task_could_take_the_blame(site, clock, pool, first_task):
    app = site(clock).app
    first = app.task(name="first", retry=Retry(max_attempts=1 if first_task == "last attempt" else 5))(lambda: None)
    second = app.task(name="second")(lambda: app.store.get([current().task_id])[0].started_at is not None)
    first.enqueue()
    if first_task == "has crashed":
        crash(app, clock, 1)
    handle = second.enqueue()
    deliveries = app.store.claim(Claim(queues=["default"], limit=2, worker="stopped")).deliveries
    app.store.settle(Settle(items=[Settlement(delivery, Yield()) for delivery in reversed(deliveries)]))
    with app.worker(concurrency=1 if pool == "solo" else 2, prefetch=2, pool=pool):
        assert handle.result(timeout=3) is (first_task != "ordinary")


def test_long_isolated_task_does_not_stop_other_tasks(site, clock):
    app = site(clock).app
    child = app.task(name="child")(lambda: "done")
    parent = app.task(name="parent", retry=Retry(max_attempts=2))(lambda: child.enqueue().result(timeout=60))
    handle = parent.enqueue()
    crash(app, clock, 1)
    with app.worker(concurrency=2):
        assert handle.result(timeout=isolation.QUIET_PERIOD + 1) == "done"


def test_shutdown_hands_back_tasks_that_wait_to_run_alone(site, clock):
    app, started = site(clock).app, threading.Event()

    @app.task(retry=Retry(max_attempts=2))
    def work():
        started.set()
        until(lambda: worker._shutdown.requested)

    first, second = app.enqueue_many([work.message(), work.message()])
    crash(app, clock, 2)
    worker = app.worker(concurrency=2)
    with worker:
        assert started.wait(3)
    assert (first.state(), second.state(), second.info().attempt) == (TaskState.SUCCEEDED, TaskState.QUEUED, 1)


# ── requests that the store rejects ──


def reject_settles(site, is_bad, error=RequestRejected):
    """Make the store fail every settle for whose outcomes ``is_bad`` is true."""
    store = site.faulty.inner

    def checked_call(operation, params, *claim):
        if is_bad([item.outcome for item in params.items]):
            raise error("the store does not like this")
        return operation(params, *claim)

    store.settle = partial(checked_call, store.settle)
    store.settle_and_claim = partial(checked_call, store.settle_and_claim)


def test_only_the_task_with_the_rejected_result_fails(site):
    shop = site()
    echo = shop.app.task(name="echo")(lambda text: text)
    reject_settles(shop, lambda outcomes: Ack(b'"bad"') in outcomes)
    handles = shop.app.enqueue_many(echo.message("bad" if number == 7 else "good") for number in range(20))
    with shop.app.worker(concurrency=4, prefetch=20) as worker:
        assert worker.drain(3)
    rejected = handles.pop(7).info()
    assert (rejected.state, rejected.reason, rejected.attempt) == (TaskState.FAILED, "rejected", 1)
    assert "the store does not like this" in rejected.error
    assert [(handle.result(), handle.info().attempt) for handle in handles] == [("good", 1)] * 19


def test_rejected_error_text_is_simplified_and_the_task_is_retried(site):
    shop = site()

    @shop.app.task(retry=Retry(max_attempts=2, base=0.001))
    def pay():
        raise ValueError("5 € are missing")

    reject_settles(
        shop, lambda outcomes: any(isinstance(item, RetryOutcome | Dead) and "€" in item.error for item in outcomes)
    )
    handle = pay.enqueue()
    with shop.app.worker():
        until(lambda: handle.state().terminal)
    assert (handle.info().attempt, handle.info().error) == (2, "ValueError: 5 \\u20ac are missing")


def test_settle_that_fails_for_its_size_is_split_and_fails_no_task(site):
    shop, barrier = site(), threading.Barrier(8)
    work = shop.app.task(name="work")(lambda: barrier.wait(3))
    reject_settles(shop, lambda outcomes: len(outcomes) > 1, TransportError)
    handles = shop.app.enqueue_many(work.message() for _ in range(8))
    with shop.app.worker(concurrency=8) as worker:
        assert worker.drain(3)
    assert {(handle.state(), handle.info().attempt) for handle in handles} == {(TaskState.SUCCEEDED, 1)}


def test_error_that_may_be_an_outage_never_replaces_an_outcome(site):
    shop, failures = site(), iter(range(5))
    reject_settles(shop, lambda outcomes: Ack(b"1") in outcomes and next(failures, None) is not None, TransportError)
    with shop.app.worker(queues="default"):
        assert shop.app.task(name="work")(lambda: 1).enqueue().result(timeout=3) == 1


def test_rejected_progress_does_not_cost_the_lease_or_the_result(site):
    shop = site()
    store = shop.faulty.inner
    extend = store.extend

    def checked_extend(params):
        if any(item.progress is not None for item in params.items):
            raise RequestRejected("no progress")
        return extend(params)

    store.extend = checked_extend
    work = shop.app.task(name="work")(lambda: current().progress(1, 2) or "done")
    with shop.app.worker():
        assert work.enqueue().result(timeout=3) == "done"


def test_claim_whose_response_was_lost_costs_no_attempt(site):
    shop = site()
    work = shop.app.task(name="work")(lambda: current().attempt)
    handle = work.using(ordered_by="account").enqueue()
    shop.faulty.lose_answers("claim")
    with shop.app.worker():
        shop.faulty.faults.wait_until(lambda operations: "claim" in operations, "a lost claim")
        shop.faulty.heal()
        assert handle.result(timeout=3) == 1


# ── a store that loses its data ──


@pytest.fixture
def app(tmp_path):
    queues = {name: QueueConfig(max_running=2) for name in ("changed", "deleted", "lost")}
    with App(f"sqlite:///{tmp_path}/tasks.db?synchronous=off", queues=queues) as app:
        for name in ("paused", "deleted", "lost"):
            app.every("1h", name=name)(app.task(name=name)(lambda: None))
        yield app


def stored(app):
    """Return the store's schedules with their pause, and its configured queues with their limit."""
    limits = {queue.name: queue.config.max_running for queue in app.store.stats() if queue.config.max_running}
    return {info.name: info.status == "paused" for info in list_schedules(app.store)}, limits


def test_missing_declarations_are_restored_and_operators_changes_stay(app, tmp_path):
    with app.worker():
        until(lambda: len(stored(app)[0]) == 3)
        app.schedule("paused").pause()
        app.schedule("deleted").delete()
        app.queue("changed").configure(max_running=9)
        app.queue("deleted").delete()
        assert app.store.delete_queue("lost")
        with closing(sqlite3.connect(tmp_path / "tasks.db", timeout=3)) as connection, connection:
            connection.execute("DELETE FROM taskmq_schedules WHERE name='lost'")
        until(lambda: all("lost" in names for names in stored(app)))
        assert stored(app) == ({"paused": True, "lost": False}, {"changed": 9, "lost": 2})
    with app.worker():
        until(lambda: "deleted" in stored(app)[0])


def test_two_workers_with_one_name_are_both_listed(app):
    with app.worker(name="mail"), app.worker(name="mail"):
        first, second = (worker.id for worker in app.workers())
        assert first == "mail"
        assert second.startswith("mail-")
    assert app.workers() == []


# ── probes ──


def probe_error(check):
    try:
        check()
    except TaskMQError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(("error", "needs_restart"), [(TransportError, True), (None, False)])
def test_worker_that_cannot_store_outcomes_says_so(site, error, needs_restart):
    shop = site()
    failure = {"error": lambda: error("permission denied")} if error else {}
    shop.faulty.fail("settle", "settle_and_claim", **failure)
    handle = shop.app.task(name="work")(lambda: None).enqueue()
    with shop.app.worker() as worker:
        until(lambda: any("cannot store outcomes" in finding.text for finding in shop.app.doctor()))
        until(lambda: "cannot store outcomes" in probe_error(worker._check_ready))
        assert not probe_error(worker._check_alive)
        time.sleep(problems.RESTART_AFTER)
        assert bool(probe_error(worker._check_alive)) is needs_restart
        shop.faulty.heal()
        handle.result(timeout=3)
        until(lambda: not probe_error(worker._check_ready))


def test_worker_that_cannot_fire_its_schedules_is_not_ready(site):
    shop = site()
    shop.app.every("1h")(shop.app.task(name="report")(lambda: None))
    shop.faulty.fail("due_schedules", error=lambda: TransportError("permission denied"))
    with shop.app.worker() as worker:
        time.sleep(problems.RESTART_AFTER + 1)
        assert "cannot fire its schedules: permission denied" in probe_error(worker._check_alive)


def test_worker_whose_slots_are_all_past_their_timeout_is_not_alive(site):
    app, release = site().app, threading.Event()
    stuck = app.task(name="stuck", timeout=0.05, retry=Retry(max_attempts=1))(lambda: release.wait(60))
    with app.worker(concurrency=2) as worker:
        stuck.enqueue()
        until(lambda: worker.running == 1)
        assert worker._pool.problem() is None
        stuck.enqueue()
        time.sleep(problems.RESTART_AFTER + 1)
        assert "exceeded its timeout" in probe_error(worker._check_alive)
        release.set()


def test_coroutine_that_blocks_the_event_loop_is_logged(site, caplog):
    app, started, release = site().app, threading.Event(), threading.Event()

    @app.task
    async def download():
        await asyncio.sleep(0)
        started.set()
        release.wait(60)

    with caplog.at_level(logging.WARNING), app.worker(pool="asyncio") as worker:
        download.enqueue()
        assert started.wait(3)
        time.sleep(loop.WARN_AFTER - 0.1)
        assert not caplog.text
        time.sleep(1.2)
        assert "has blocked the event loop" in caplog.text
        assert "blocks the event loop" in probe_error(worker._check_ready)
        release.set()
    assert "in download" in caplog.text


def test_job_for_a_free_slot_is_not_handed_back_while_its_thread_wakes(site):
    app = site().app
    work = app.task(name="work")(lambda: None)
    worker = app.worker(concurrency=1)
    take = worker._queue.take_nowait
    worker._queue.take_nowait = lambda: time.sleep(0.1) or take()
    with worker:
        work.enqueue().result(timeout=3)
    assert worker.stats.handed_back == 0
