"""Generated handlers have the same effects however they are interrupted.

A program is a list of operations. It runs once without interruption, which also counts its *points*: the moments before
and after each function, store write and operation. It then runs once for each point and each kind of interruption.
``make test`` takes a sample of the points.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections import Counter
from contextlib import closing, contextmanager, suppress
from itertools import count
from random import Random
from threading import Lock

import psycopg
import pytest

from taskmq import App, Retry, TaskState, TransportError, current
from taskmq._long_tasks import concurrency
from taskmq.outcome import Dead
from taskmq.testing.clock import FakeClock
from taskmq.testing.sql_servers import postgres_server
from taskmq.transport.base import Extend, Maintain, Renewal, Reserve, Settle, Settlement
from taskmq.worker.core.attempt import Stop
from taskmq.worker.execution.executor import Executor
from taskmq.worker.execution.loop import LoopThread
from tests.sizes import size
from tests.stores import STORES

OPERATIONS = ["step", "caught", "retried", "parallel", "sleep", "message", "timeout", "child", "commit", "rollback"]
INTERRUPTIONS = ["shutdown", "crash", "cancel", "timeout"]
LEASE = 30


class OutOfStock(Exception):
    pass


class Crash(TransportError):
    """Raised at every point of an attempt after its process is taken to be dead. The attempt's outcome is discarded."""


class Harness:
    """Runs programs on a real store and the workers' executor, and interrupts them."""

    def __init__(self, store, clock, connect):
        self.app, self.clock, self.connect, self.loop = App("memory://"), clock, connect, LoopThread()
        self.app._store = self.store = store
        self.lock, self.run_numbers = Lock(), count()
        self.handlers = {
            False: self.app.task(name="sync")(lambda program: self.run_sync(program)),
            True: self.app.task(name="async")(self.run_async),
        }
        self.child = self.app.task(name="child")(lambda name: self.effects.append(name))
        for method in ("save_checkpoints", "publish"):
            setattr(store, method, self.between_points(getattr(store, method)))

    # ── interrupting ──

    def between_points(self, function):
        def call(*args):
            self.point()
            result = function(*args)
            self.point()
            return result

        return call

    def point(self):
        with self.lock:
            if self.delivery is None:
                return
            self.points += 1
            if self.points == self.target:
                self.is_interrupted = True
                if self.interruption == "shutdown":
                    self.executor.runtime.draining = True
                elif self.interruption != "crash":
                    self.executor.cancel(self.delivery, Stop(self.interruption))
            if self.is_interrupted and self.interruption == "crash":
                raise Crash("the worker has died")

    # ── the functions of steps ──

    def effect(self, name):
        self.point()
        self.effects.append(name)
        self.point()

    async def async_effect(self, name, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        self.effect(name)

    def ship(self, name):
        """Fail until the compensation has begun, so that a later run would take the other path."""
        self.point()
        if f"{name}-refund" not in self.effects:
            raise OutOfStock(name)
        self.effects.append(f"{name}-shipped")

    def flaky(self, name):
        self.tries[name] += 1
        if self.tries[name] < 3:
            raise ConnectionError(name)
        self.effect(name)

    def book(self, connection, name):
        self.point()
        connection.execute(f"INSERT INTO bookings VALUES ({self.run_number}, '{name}')")
        self.point()

    @contextmanager
    def transaction(self, commits):
        with closing(self.connect()) as connection:
            yield connection
            self.point()
            connection.commit() if commits else connection.rollback()

    # ── the two interpreters ──

    def run_sync(self, program):
        task = current()
        for number, operation in enumerate(program):
            name = f"{number:02}"
            self.point()
            if operation in ("step", "parallel"):
                task.checkpoint(name, self.effect, name)
            elif operation == "caught":
                try:
                    task.checkpoint(name, self.ship, name)
                except OutOfStock:
                    task.checkpoint(f"{name}-refund", self.effect, f"{name}-refund")
            elif operation == "retried":
                task.using(retry=BACKOFF).checkpoint(name, self.flaky, name)
            elif operation == "sleep":
                task.sleep(name, "1h")
            elif operation == "message":
                task.checkpoint(name, self.effect, f"{name}-{task.receive(name, topic='inbox')}")
            elif operation == "timeout":
                with suppress(TimeoutError):
                    task.receive(name, timeout="1h")
            elif operation == "child":
                task.result(task.spawn(name, self.child.message(name)))
            elif self.connect is not None:
                with self.transaction(operation == "commit") as connection:
                    for part in (f"{name}-a", f"{name}-b"):
                        task.using(connection=connection).checkpoint(part, self.book, connection, part)

    async def run_async(self, program):
        task = current()
        for number, operation in enumerate(program):
            name = f"{number:02}"
            self.point()
            if operation == "step":
                await task.acheckpoint(name, self.async_effect, name, 0)
            elif operation == "parallel":
                async with asyncio.TaskGroup() as group:
                    group.create_task(task.acheckpoint(f"{name}-a", self.async_effect, f"{name}-a", 3))
                    group.create_task(task.acheckpoint(f"{name}-b", self.effect, f"{name}-b"))
                    group.create_task(task.asleep(name, "1h"))
            elif operation == "caught":
                (error,) = await asyncio.gather(task.acheckpoint(name, self.ship, name), return_exceptions=True)
                if isinstance(error, OutOfStock):
                    await task.acheckpoint(f"{name}-refund", self.effect, f"{name}-refund")
                elif error is not None:
                    raise error
            elif operation == "retried":
                await task.using(retry=BACKOFF).acheckpoint(name, self.flaky, name)
            elif operation == "sleep":
                await task.asleep(name, "1h")
            elif operation == "message":
                await task.acheckpoint(name, self.effect, f"{name}-{await task.areceive(name, topic='inbox')}")
            elif operation == "timeout":
                with suppress(TimeoutError):
                    await task.areceive(name, timeout="1h")
            elif operation == "child":
                await task.aresult(await task.aspawn(name, self.child.message(name)))
            elif self.connect is not None:
                with self.transaction(operation == "commit") as connection:
                    for part in (f"{name}-a", f"{name}-b"):
                        await task.using(connection=connection).acheckpoint(part, self.async_book, connection, part)

    async def async_book(self, connection, name):
        self.book(connection, name)

    # ── running ──

    def run(self, program, is_async, interruption=None, target=0):
        """Return the task's final state, its effects, and the effects that a crash may have repeated."""
        self.effects, self.tries, self.run_number = [], Counter(), next(self.run_numbers)
        self.interruption, self.target, self.points, self.delivery = interruption, target, 0, None
        handle, repeatable = self.handlers[is_async].enqueue(program), set()
        for letter in "xyz"[: program.count("message")]:
            handle.post("inbox", letter)
        for _ in range(100):
            deliveries = self.store.reserve(
                Reserve(queues=["default"], limit=1, worker="w", lease=LEASE * 10**6)
            ).deliveries
            if deliveries:
                repeatable |= self.attempt(handle, deliveries[0])
            elif handle.state().terminal:
                return handle.state(), self.effects + self.bookings(), repeatable
            else:
                self.clock.advance(3600)
                self.store.maintain(Maintain())
        raise AssertionError(f"the task does not finish: {self.app.why(handle.id)}")

    def attempt(self, handle, delivery):
        self.store.extend(Extend(items=[Renewal(delivery, started=True)]))
        self.executor, self.is_interrupted, earlier = Executor(self.app, self.loop), False, len(self.effects)
        self.delivery = delivery if delivery.id == handle.id else None
        outcome = self.executor.run(delivery)
        self.delivery = None
        if self.is_interrupted and self.interruption == "crash":
            stored = [item.name for item in handle.checkpoints() if item.kind == "checkpoint"]
            return {name for name in self.effects[earlier:] if name not in stored and name.rstrip("-xyz") not in stored}
        if self.is_interrupted and self.interruption == "cancel":
            handle.cancel()
        else:
            assert not isinstance(outcome, Dead), outcome
        self.store.settle(Settle(items=[Settlement(delivery, outcome, 0)]))
        return set()

    def bookings(self):
        if self.connect is None:
            return []
        with closing(self.connect()) as connection:
            return [row[0] for row in connection.execute(f"SELECT name FROM bookings WHERE run={self.run_number}")]


BACKOFF = Retry(max_attempts=5, base="1m", jitter=False)


@pytest.fixture(params=["memory", "sqlite", "postgresql"])
def harness(request, tmp_path, monkeypatch):
    monkeypatch.setattr(concurrency, "QUIET_PERIOD", 0.002)
    clock, connect = FakeClock(), None
    store = STORES[request.param](clock, tmp_path)
    if request.param == "sqlite":
        connect = lambda: sqlite3.connect(tmp_path / "q.db", check_same_thread=False)  # noqa: E731
    elif request.param == "postgresql":
        server = postgres_server()
        options = f"-csearch_path={server.place(str(tmp_path))}"
        connect = lambda: psycopg.connect(host=server.folder, user="postgres", options=options)  # noqa: E731
    if connect is not None:
        with closing(connect()) as connection:
            connection.execute("CREATE TABLE bookings (run INTEGER, name TEXT)")
            connection.commit()
    harness = Harness(store, clock, connect)
    with harness.app:
        yield harness
    harness.loop.stop(1.0)


def programs(seed):
    """Return short programs that together use every operation."""
    operations = list(OPERATIONS)
    Random(seed).shuffle(operations)
    length = 2 + seed
    return [[*operations[start : start + length], "sleep", "step"] for start in range(0, len(operations), length)]


@pytest.mark.timeout(size(300, 900))
@pytest.mark.parametrize("seed", range(size(1, 3)))
@pytest.mark.parametrize("is_async", [False, True], ids=["function", "coroutine"])
def test_interrupted_handler_has_the_effects_of_an_uninterrupted_one(harness, is_async, seed):
    stride = size({"memory": 5, "sqlite": 19}.get(harness.store.name, 43), 1)
    for program in programs(seed):
        state, expected, _ = harness.run(program, is_async)
        assert (state, len(set(expected))) == (TaskState.SUCCEEDED, len(expected))
        points = harness.points
        for offset, interruption in enumerate(INTERRUPTIONS):
            for target in range(1 + (3 * offset + points) % stride, points + 1, stride):
                state, effects, repeatable = harness.run(program, is_async, interruption, target)
                description = f"{interruption} at point {target} of {program}"
                repeated = {name for name, times in Counter(effects).items() if times > 1}
                assert repeated <= repeatable, description
                if state is TaskState.CANCELLED:
                    last_operation = max(effects, default="")[:2]
                    assert interruption == "cancel", description
                    assert {name for name in expected if name[:2] < last_operation} <= set(effects) <= set(expected), (
                        description
                    )
                else:
                    assert (state, set(effects)) == (TaskState.SUCCEEDED, set(expected)), description
