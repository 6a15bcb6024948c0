"""Worker shutdown: which tasks are handed back, finished or abandoned, and the exit code."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Retry, TaskState
from taskmq._stores.base import Claim
from taskmq.outcome import Yield
from tests.support.faulty import Faulty
from tests.support.signals import TIMEOUT, Gate, Record

pytestmark = pytest.mark.simulated

SHORT_LEASE = 1.5
MakeSite = Callable[..., Any]
POOLS = pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
ALL_POOLS = pytest.mark.parametrize("pool", ["threads", "solo", "asyncio", "processes"])


def yields(faulty: Faulty) -> list[str]:
    """The ids that were handed back, in order."""
    return [
        item.delivery.id
        for call in faulty.calls.items
        if call.operation in ("settle", "settle_and_claim")
        for item in call.params[0].items
        if isinstance(item.outcome, Yield)
    ]


def one_thread(pool: str) -> dict[str, Any]:
    return {"pool": pool} if pool == "solo" else {"pool": pool, "concurrency": 1}


# ── embedded ──


@POOLS
def test_stop_releases_prefetched_and_finishes_running_tasks(site: MakeSite, pool: str) -> None:
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work(number: int) -> int:
        if number == 0:
            gate.pass_through()
        return number

    handles = app.enqueue_many([work.message(number) for number in range(6)])
    prefetched_ids = [handle.id for handle in handles[1:]]
    with app.worker(prefetch=8, grace=60, **one_thread(pool)) as worker:
        gate.arrivals.wait()
        worker.ask_to_stop()
        deployment.faulty.calls.wait_until(lambda _: len(yields(deployment.faulty)) == 5, "five hand-backs")
        assert yields(deployment.faulty) == prefetched_ids[::-1]
        other = app.store.claim(Claim(queues=("default",), limit=10, worker="other")).deliveries
        assert [delivery.id for delivery in other] == prefetched_ids
        assert not worker.join(0)
        time.sleep(3 * SHORT_LEASE)
        assert app.get(handles[0].id).lease_until > app.store.now()
        gate.open()
        assert worker.join(TIMEOUT)
    assert app.get(handles[0].id).result == 0
    assert app.get(handles[0].id).epoch == 1
    assert (worker.stats.succeeded, worker.stats.handed_back) == (1, 5)


def test_nothing_is_reserved_after_the_stop(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> None:
        gate.pass_through()

    work.enqueue()
    with app.worker(concurrency=4) as worker:
        gate.arrivals.wait()
        worker.ask_to_stop()
        after_stop = work.enqueue()
        gate.open()
    assert app.get(after_stop.id).state is TaskState.QUEUED
    assert app.get(after_stop.id).epoch == 0


@POOLS
def test_task_exceeding_grace_is_released_and_result_dropped(site: MakeSite, pool: str) -> None:
    app: App = site().app
    gate, ended = Gate(), Record[int]()

    @app.task
    def stuck() -> str:
        gate.pass_through()
        ended.add(1)
        return "too late"

    handle = stuck.enqueue()
    worker = app.worker(**one_thread(pool))
    worker.start()
    gate.arrivals.wait()
    worker.stop(grace=0)
    task = app.get(handle.id)
    assert (task.state, task.attempt) == (TaskState.QUEUED, 0)
    gate.open()
    ended.wait()
    assert app.get(handle.id).state is TaskState.QUEUED
    assert worker.stats.deferred == 1


def test_a_last_attempt_that_outlasts_the_grace_is_dead(site: MakeSite) -> None:
    app: App = site().app
    gate = Gate()

    @app.task(retry=Retry(max_attempts=1))
    def stuck() -> None:
        gate.pass_through()

    handle = stuck.enqueue()
    worker = app.worker(concurrency=1)
    worker.start()
    gate.arrivals.wait()
    worker.stop(grace=0)
    gate.open()
    task = app.get(handle.id)
    assert (task.state, task.reason) == (TaskState.FAILED, "max_attempts")


def test_a_coroutine_is_cancelled_when_grace_is_over(site: MakeSite) -> None:
    import asyncio

    app: App = site().app
    arrivals, cancelled = Record[int](), Record[int]()

    @app.task
    async def forever() -> None:
        arrivals.add(1)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.add(1)
            raise

    handle = forever.enqueue()
    with app.worker(concurrency=1) as worker:
        arrivals.wait()
        worker.stop(grace=0)
    assert cancelled.wait() == [1]
    assert app.get(handle.id).state in (TaskState.QUEUED, TaskState.RETRYING)


def test_outcomes_are_settled_although_the_store_fails_during_the_stop(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> str:
        gate.pass_through()
        return "done"

    handle = work.enqueue()
    with app.worker(concurrency=1, grace=60) as worker:
        gate.arrivals.wait()
        deployment.faulty.fail("settle", "settle_and_claim")
        worker.ask_to_stop()
        gate.open()
        deployment.faulty.faults.wait(2)
        deployment.faulty.heal()
        assert worker.join(TIMEOUT)
    assert app.get(handle.id).result == "done"


def test_store_outage_does_not_block_shutdown(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> None:
        gate.pass_through()

    work.enqueue()
    worker = app.worker(concurrency=1)
    worker.start()
    gate.arrivals.wait()
    deployment.faulty.fail("settle", "settle_and_claim")
    gate.open()
    worker.ask_to_stop(grace=0)
    assert worker.join(TIMEOUT)


@pytest.mark.real_time
def test_a_store_that_hangs_does_not_hold_up_the_process(
    site: MakeSite, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    deployment = site()
    app: App = deployment.app

    @app.task
    def work() -> None:
        deployment.faulty.hang("settle", "settle_and_claim")
        worker.ask_to_stop(grace=0)

    work.enqueue()
    monkeypatch.setattr("taskmq._worker.claiming.shutdown.SETTLE_TIMEOUT", 0.05)
    monkeypatch.setattr("taskmq._worker.worker.HANG_TIMEOUT", 0.05)
    worker = app.worker(concurrency=1)
    assert worker.run() == 1
    assert "exits without waiting: the store, a hook or a resource hangs" in caplog.text
    deployment.faulty.heal()
    assert worker.join(TIMEOUT)


def test_worker_is_deregistered_after_last_settle(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app

    @app.task
    def work() -> None:
        pass

    work.enqueue()
    with app.worker() as worker:
        assert worker.drain(TIMEOUT)
    operations = [call.operation for call in deployment.faulty.calls.items]
    assert operations[-1] == "forget"
    assert (
        max(index for index, operation in enumerate(operations) if operation.startswith("settle")) < len(operations) - 1
    )


def test_no_thread_is_left(site: MakeSite) -> None:
    before = set(threading.enumerate())
    app: App = site().app

    @app.task
    async def work() -> None:
        pass

    work.enqueue()
    with app.worker(concurrency=4) as worker:
        assert worker.drain(TIMEOUT)
    new_threads = set(threading.enumerate()) - before
    for thread in new_threads:
        thread.join(TIMEOUT)
    assert [thread.name for thread in new_threads if thread.is_alive()] == []


# ── as a process ──

PROGRAM = """
import os, sys, time
from taskmq import App

app = App(sys.argv[1])
ledger = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND | os.O_CREAT)

@app.task(name="work")
def work(number: int) -> None:
    os.write(ledger, b"%d\\n" % number)
    os.write(1, b"started\\n")  # in one piece: two threads write
    time.sleep(0.005)
    while number >= 100 and not os.path.exists(sys.argv[2] + ".signalled"):  # so that tasks remain for the signal
        time.sleep(0.005)

@app.task(name="stuck")
def stuck() -> None:
    os.write(1, b"started\\n")
    time.sleep(600)

if __name__ == "__main__":
    sys.exit(app.worker(concurrency=2, grace=600, pool=sys.argv[3]).run())
"""


class Process:
    """A worker in a subprocess."""

    def __init__(self, folder: Path, pool: str) -> None:
        self.url = f"sqlite:///{folder / 'q.db'}"
        self.ledger = folder / "ledger"
        self._program = folder / "program.py"
        self._program.write_text(PROGRAM.replace("concurrency=2, ", "") if pool == "solo" else PROGRAM)
        self._pool = pool

    @contextmanager
    def running(self) -> Iterator[subprocess.Popen[str]]:
        command = [sys.executable, str(self._program), self.url, str(self.ledger), self._pool]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def executed(self) -> Counter[str]:
        return Counter(self.ledger.read_text().split())


@pytest.fixture
def process(tmp_path: Path, pool: str) -> Process:
    return Process(tmp_path, pool)


@pytest.mark.parametrize(
    ("pool", "number"),
    [("threads", signal.SIGTERM), ("solo", signal.SIGINT), ("asyncio", signal.SIGTERM), ("processes", signal.SIGINT)],
)
@pytest.mark.real_time
def test_a_signal_drains_loses_nothing_and_exits_with_0(process: Process, number: signal.Signals) -> None:
    """SIGTERM in the middle of 300 tasks: exit code 0, none left running, and each is executed exactly once."""
    with App(process.url) as app:
        work = app.ref("work")
        app.enqueue_many([work.message(n) for n in range(300)])
        with process.running() as worker:
            assert worker.stdout is not None
            for _ in range(20):
                assert worker.stdout.readline().startswith("started")
            worker.send_signal(number)
            process.ledger.with_suffix(".signalled").touch()
            assert worker.wait(30) == 0
        states = Counter(task.state for task in app.tasks())
        assert set(states) == {TaskState.SUCCEEDED, TaskState.QUEUED}
        assert states[TaskState.SUCCEEDED] == sum(process.executed().values())
        assert all(task.attempt == 0 for task in app.tasks(state=TaskState.QUEUED))
        executed_later = Counter[str]()

        @app.task(name="work")
        def finish(n: int) -> None:
            executed_later[str(n)] += 1

        with app.worker(concurrency=1) as second:
            assert second.drain(60)
    assert process.executed() + executed_later == {str(n): 1 for n in range(300)}


@ALL_POOLS
@pytest.mark.real_time
def test_a_second_signal_ends_the_grace(process: Process) -> None:
    with App(process.url) as app:
        handle = app.ref("stuck").enqueue()
        with process.running() as worker:
            assert worker.stdout is not None
            assert worker.stdout.readline() == "started\n"
            worker.send_signal(signal.SIGTERM)
            with pytest.raises(subprocess.TimeoutExpired):
                worker.wait(2.0)  # an earlier signal would count as a copy of the first
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(10) == 0
        task = app.get(handle.id)
        assert (task.state, task.attempt) == (TaskState.QUEUED, 0)


@pytest.mark.real_time
def test_run_restores_signal_handlers() -> None:
    app = App("memory://")

    @app.task
    def stop() -> None:
        os.kill(os.getpid(), signal.SIGTERM)

    stop.enqueue()
    before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT), sys.getswitchinterval()
    assert app.worker(concurrency=1).run() == 0
    assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT), sys.getswitchinterval()) == before
