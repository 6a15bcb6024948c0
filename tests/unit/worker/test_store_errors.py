"""A worker whose store fails, and a worker that fails itself."""

import logging
from collections import Counter
from collections.abc import Callable
from time import monotonic
from typing import Any

import pytest

from taskmq import App, ConfigError, Retry, TaskState, TransportError
from tests.support.signals import Gate, Record

pytestmark = pytest.mark.simulated

SHORT_LEASE = 1.5
MakeSite = Callable[..., Any]
POOLS = pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
EVERYTHING = (
    "claim",
    "settle",
    "settle_and_claim",
    "extend",
    "wait",
    "maintain",
    "lock",
    "heartbeat",
    "configure_queues",
)


@POOLS
def test_work_continues_after_the_store_is_back(site: MakeSite, pool: str) -> None:
    deployment = site()
    app: App = deployment.app
    gate, ran = Gate(), Counter[int]()

    @app.task
    def work(number: int) -> None:
        if number == 0:
            gate.pass_through()
        ran[number] += 1

    handles = app.enqueue_many([work.message(number) for number in range(50)])
    with app.worker(pool=pool) as worker:
        gate.arrivals.wait()
        deployment.faulty.fail(*EVERYTHING)
        gate.open()
        deployment.faulty.faults.wait_until(
            lambda operations: sum(operation.startswith("settle") for operation in operations) >= 4, "four tries"
        )
        deployment.faulty.heal()
        assert worker.drain(2.1)  # the longest delay between two tries is 2 s
    assert ran == dict.fromkeys(range(50), 1)
    assert {app.get(handle.id).state for handle in handles} == {TaskState.SUCCEEDED}
    assert worker.stats.succeeded == 50


def test_a_worker_starts_while_the_store_fails(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    ran = Record[int]()

    @app.task
    def work() -> None:
        ran.add(1)

    work.enqueue()
    deployment.faulty.fail(*EVERYTHING)
    with app.worker() as worker:
        deployment.faulty.faults.wait_until(lambda operations: operations.count("claim") >= 2, "two tries")
        deployment.faulty.heal()
        assert worker.drain(10)
    assert ran.items == [1]


@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_recoverable_config_error_does_not_stop_worker(site: MakeSite, pool: str) -> None:
    """A store that refuses a running worker – another password, a right that is gone – is asked until it does not."""
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    ran = Record[int]()

    @app.task
    def work(number: int) -> None:
        ran.add(number)

    with app.worker(pool=pool) as worker:
        work.enqueue(1)
        ran.wait()
        deployment.faulty.fail(*EVERYTHING, error=lambda: ConfigError("refuses the password"))
        for operations in ({"lock", "maintain"}, {"heartbeat", "extend"}, {"claim", "settle_and_claim"}):
            deployment.faulty.faults.wait_until(
                lambda seen, operations=operations: operations & set(seen), f"a refusal of {operations}"
            )
        deployment.faulty.heal()
        work.enqueue(2)
        assert worker.drain(10)
    assert ran.items == [1, 2]


def test_store_rejection_at_startup_fails_immediately(site: MakeSite) -> None:
    """What is wrong in the URL, such as the password, ends the start before any hook or child process can do harm."""
    deployment, started = site(), list[object]()
    deployment.app.on("worker_start")(started.append)
    deployment.app.task(name="work")(print)
    deployment.faulty.fail("heartbeat", error=lambda: ConfigError("refuses the password"))
    worker = deployment.app.worker()
    with pytest.raises(ConfigError, match="refuses the password"):
        worker.start()
    assert worker.join(5)
    assert started == []


def test_lost_settle_response_causes_no_rerun_or_warning(site: MakeSite, caplog: pytest.LogCaptureFixture) -> None:
    deployment = site()
    app: App = deployment.app
    gate, ran = Gate(), Counter[int]()

    @app.task
    def work(number: int) -> None:
        gate.pass_through()
        ran[number] += 1

    handles = app.enqueue_many([work.message(number) for number in range(3)])
    with app.worker(concurrency=3) as worker, caplog.at_level(logging.WARNING):
        gate.arrivals.wait(3)
        deployment.faulty.lose_answers("settle", "settle_and_claim")
        gate.open()
        deployment.faulty.faults.wait(2)
        deployment.faulty.heal()
        assert worker.drain(10)
    assert ran == dict.fromkeys(range(3), 1)
    assert {app.get(handle.id).state for handle in handles} == {TaskState.SUCCEEDED}
    assert "LeaseLost" not in caplog.text


def test_last_attempt_waits_until_start_is_stored(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    ran = Record[int]()

    @app.task(retry=Retry(max_attempts=1))
    def once() -> None:
        ran.add(1)

    deployment.faulty.fail("extend")
    once.enqueue()
    with app.worker() as worker:
        deployment.faulty.faults.wait(2)
        assert ran.items == []
        deployment.faulty.heal()
        assert worker.drain(10)
    assert ran.items == [1]


def bug() -> BaseException:
    return ZeroDivisionError("a fault of ours")


@POOLS
@pytest.mark.parametrize("operation", ["claim", "wait", "heartbeat", "lock"])
def test_a_programming_error_stops_the_whole_worker(
    site: MakeSite, operation: str, pool: str, caplog: pytest.LogCaptureFixture
) -> None:
    deployment = site()
    app: App = deployment.app

    @app.task
    def work() -> None:
        pass

    deployment.faulty.fail(operation, error=bug)
    worker = app.worker(pool=pool, grace=0)
    worker.start()
    with pytest.raises(ZeroDivisionError):
        worker.join(10)
    with pytest.raises(ZeroDivisionError):
        worker.drain(10)
    assert "died; the worker stops" in caplog.text
    assert "a fault of ours" in caplog.text


@pytest.mark.real_time
def test_thread_crash_exits_with_1(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app

    @app.task
    def work() -> None:
        pass

    deployment.faulty.fail("wait", error=bug)
    assert app.worker().run() == 1


def test_running_tasks_settle_after_heartbeat_crash(site: MakeSite) -> None:
    """A worker that stops because a thread has died still settles what ends within its leases."""
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> str:
        gate.pass_through()
        return "done"

    handle = work.enqueue()
    worker = app.worker()
    worker.start()
    gate.arrivals.wait()
    deployment.faulty.fail("extend", error=bug)
    deployment.faulty.faults.wait()
    gate.open()
    with pytest.raises(ZeroDivisionError):
        worker.join(10)
    assert app.get(handle.id).result == "done"


def test_closed_store_does_not_delay_shutdown(site: MakeSite) -> None:
    """An app that is closed under its worker costs the outcomes, not the grace."""
    app: App = site().app
    gate = Gate()

    @app.task
    def work() -> None:
        gate.pass_through()

    work.enqueue()
    worker = app.worker(concurrency=1, grace=60)
    worker.start()
    gate.arrivals.wait()
    app.close()
    gate.open()
    began = monotonic()
    worker.stop()
    assert monotonic() - began < 1.5
    with pytest.raises(TransportError):
        _ = app.store
