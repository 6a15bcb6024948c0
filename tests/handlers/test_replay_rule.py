"""Generated handlers (programs.py) follow the replay rule however they are interrupted.

A program runs once without interruption, which also counts its *points*: the moments before and after each function,
store write and node. It then runs once for each kind of interruption at a sample of the points. Beyond the faults that
its ``Observer`` reports, the task must end, give up only for a reason, book each committed row once, store no secret
as plaintext, and emit the events of its last run.
"""

from __future__ import annotations

import gc
import sqlite3
import time
from collections import Counter
from contextlib import closing, suppress
from itertools import count
from random import Random

import psycopg
import pytest

from taskmq import App, Dead, Retry, TaskMQError, TaskState, TransportError, current
from taskmq._actions.endings import react_to
from taskmq._long_tasks import concurrency, replay
from taskmq.testing.clock import FakeClock
from taskmq.transport.base import Extend, Maintain, Renewal, Reserve, Settle, Settlement
from taskmq.worker.core.attempt import Stop
from taskmq.worker.execution.executor import Executor
from taskmq.worker.execution.loop import LoopThread
from tests.handlers.programs import (
    ROW_COUNT,
    SECRET,
    Glitch,
    Observer,
    Program,
    Run,
    deploy,
    drive,
    generate,
    generate_safe,
    generate_timed,
    generate_uncaught,
)
from tests.simulation.patches import simulate
from tests.sizes import extended, size
from tests.stores import STORES
from tests.support.sql_servers import postgres_server

INTERRUPTIONS = ["crash", "shutdown", "deploy", "retry", "cancel", "timeout", "operator", "request"]
"""A worker learns of a "cancel" from a heartbeat, and of a "request" to cancel only from its own writes."""
LEASE = 30
MAX_CLAIMS = 300
PART_COUNT = size(1, 15)
"""The number of tests that share the seeds of a store, so that each ends within the timeout of a test."""


class Crash(TransportError):
    """Raised at every point of an attempt after its process is taken to be dead. The attempt's outcome is discarded."""


class Execution(Observer):
    """One task from its enqueueing to its end, with one interruption."""

    def __init__(self, harness, program, interruption, target):
        super().__init__(program)
        self.harness, self.interruption, self.target = harness, interruption, target
        self.number, self.point_count, self.run, self.delivery = next(harness.numbers), 0, None, None
        self.is_interrupted = self.is_due = False
        self.previous_error = ""
        self.children, self.commits, self.write_time = {}, set(), harness.write_time

    def point(self):
        if self.delivery is None:
            return
        self.point_count += 1
        if self.point_count == self.target:
            self.trace.append(self.interruption.upper())
            self.is_interrupted = self.is_due = True
            if self.interruption in ("shutdown", "deploy"):
                self.executor.runtime.draining = True
            elif self.interruption in ("cancel", "timeout"):
                self.executor.cancel(self.delivery, Stop(self.interruption))
            elif self.interruption == "crash" and self.run is not None:
                self.crash(self.run)
        if self.is_interrupted and self.interruption == "crash":
            raise Crash("the worker has died")

    def reach(self, node):
        self.point()
        if self.is_due and self.interruption == "request":
            self.is_due, self.is_cancel_requested = False, self.handle.cancel() is TaskState.RUNNING
        if self.is_due and self.interruption in ("retry", "operator") and not replay.enclosing_steps.get():
            self.is_due = False
            raise Glitch if self.interruption == "retry" else Halt("an operator must look at this")

    def child_message(self, scope, name, history, fails):
        self.children[name] = scope, history, fails
        return self.harness.child.message(name)

    def run_child(self, name):
        scope, history, fails = self.children[name]
        self.start(scope, name, history)
        if fails:
            raise Dead("the child has failed")
        self.returned.add(name)
        self.known.add(name)

    async def book(self, run, name, commits):
        def insert(connection, part):
            self.point()
            connection.execute(f"INSERT INTO bookings VALUES ({self.number}, '{part}')")
            self.calls[part] += 1
            if self.calls[part] == 1:
                raise ConnectionError("the row must not stay")

        if self.harness.connect is not None:
            with closing(self.harness.connect()) as connection:
                options = current().using(connection=connection, retry=Retry(max_attempts=3, base=0.01))
                for part in (f"{name}-a", f"{name}-b"):
                    await run.call("checkpoint", part, insert, connection, part, target=options)
                self.point()
                connection.commit() if commits else connection.rollback()
                self.commits |= {f"{name}-a", f"{name}-b"} if commits else set()

    # ── the worker, the senders and the operator ──

    def execute(self):
        harness, store, may_retry = self.harness, self.harness.store, self.interruption == "operator"
        handle = self.handle = harness.handlers[self.program.is_async].using(timeout=self.program.timeout).enqueue()
        for _ in range(MAX_CLAIMS):
            self.send_mail()
            claim = store.reserve(Reserve(queues=["default"], limit=1, worker="w", lease=LEASE * 10**6))
            if claim.deliveries:
                self.attempt(claim.deliveries[0])
            elif handle.state() is TaskState.FAILED and may_retry:
                self.trace.append("OPERATOR'S RETRY")
                self.failures.clear()
                may_retry = not handle.retry()
            elif handle.state().terminal:
                return self.judge()
            else:
                self.mail = {name: (topic, delay - 1) for name, (topic, delay) in self.mail.items()}
                harness.clock.advance(LEASE if handle.state() is TaskState.RUNNING else 1)
                store.maintain(Maintain())
        handle.cancel()
        return self.fault("stall", harness.app.why(handle.id))

    def send_mail(self):
        for name, (topic, delay) in self.mail.items():
            if delay <= 0 and name not in self.sent:
                self.sent.append(name)
                with suppress(TaskMQError):  # the wait has timed out, or the task has ended
                    self.handle.post(topic, f"for {name}") if topic else self.handle.send(name, f"for {name}")

    def attempt(self, delivery):
        harness = self.harness
        self.previous_error = self.handle.info().error or ""
        harness.store.extend(Extend(items=[Renewal(delivery, started=True)]))
        self.executor, self.is_interrupted, self.run = Executor(harness.app, harness.loop), False, None
        self.delivery = delivery if delivery.id == self.handle.id else None
        outcome = self.executor.run(delivery)
        if self.run is not None:
            self.run.is_over, self.last_run = True, self.run
        self.delivery = None
        if self.is_interrupted and self.interruption == "crash":
            return
        if self.is_interrupted and self.interruption == "cancel":
            self.handle.cancel()
        if self.is_interrupted and self.interruption == "deploy":
            self.replace_code(deploy(self.body, Random(self.point_count)))
        harness.store.settle(Settle(items=[Settlement(delivery, outcome, 0)]))
        harness.react(delivery.id)

    def judge(self):
        task, harness = self.handle.info(), self.harness
        errors = f"{task.error} {self.previous_error * self.is_interrupted}"  # an interruption replaces the last error
        may_fail = self.program.catches or ("try_again" in errors and not self.program.must_succeed)
        if task.state is TaskState.FAILED and not may_fail:
            self.fault("gives up", task.error)
        is_own_error = (task.error or "").startswith(("StepError", "TaskFailed", "Glitch", "Dead", "Halt"))
        if task.state is TaskState.FAILED and not is_own_error and self.interruption not in ("crash", "timeout"):
            self.fault("error", task.error)
        if SECRET in str(harness.store.load_checkpoints([task.id])):
            self.fault("plaintext", "a result is not encrypted")
        if harness.connect is not None:
            with closing(harness.connect()) as connection:
                rows = [row[0] for row in connection.execute(f"SELECT name FROM bookings WHERE run={self.number}")]
            if sorted(rows) != sorted(self.commits):
                self.fault("transaction", f"{rows} are booked")
        if self.interruption != "crash" and max(self.rows.values(), default=0) > 1:
            self.fault("cursor", f"rows were handled this often: {self.rows}")
        if any(not self.rows[name, earlier] for name, row in list(self.rows) for earlier in range(min(row, ROW_COUNT))):
            self.fault("cursor", f"a row was skipped: {self.rows}")
        if task.state is TaskState.SUCCEEDED:
            events = Counter(event.value["name"] for event in self.handle.events())
            is_exact = not (self.program.catches or self.failures or self.interruption not in (None, "shutdown"))
            if any(not events[name] or (is_exact and events[name] > 1) for name in self.last_run.emitted):
                self.fault("events", f"{events}")


class Halt(Glitch, Dead):
    """Fails the task, so that an operator retries it."""


class Harness:
    """Runs programs on a real store and the workers' executor."""

    def __init__(self, name, folder, defaults="1.2", write_time=0.001):
        self.write_time = write_time
        self.clock, self.connect, self.loop, self.numbers = FakeClock(), None, LoopThread(), count()
        self.app = App("memory://", defaults=defaults, encryption_keys=["k" * 43 + "="])
        self.app._store = self.store = STORES[name](self.clock, folder)
        if name == "sqlite":
            self.connect = lambda: sqlite3.connect(folder / "q.db", check_same_thread=False)
        elif name == "postgresql":
            server = postgres_server()
            options = f"-csearch_path={server.place(str(folder))}"
            self.connect = lambda: psycopg.connect(host=server.folder, user="postgres", options=options)
        if self.connect is not None:
            with closing(self.connect()) as connection:
                connection.execute("DROP TABLE IF EXISTS bookings")  # the test server reuses its schemas
                connection.execute("CREATE TABLE bookings (run INTEGER, name TEXT)")
                connection.commit()

        async def run_async():
            await self.begin_run().main()

        retry = Retry(max_attempts=6, backoff="fixed", base=1, jitter=False)
        self.handlers = {
            False: self.app.task(name="plain", retry=retry)(lambda: drive(self.begin_run().main())),
            True: self.app.task(name="async", retry=retry)(run_async),
        }
        self.child = self.app.task(name="child")(lambda name: self.execution.run_child(name))
        for method in ("save_checkpoints", "publish"):
            setattr(self.store, method, self.between_points(getattr(self.store, method)))

    def begin_run(self):
        self.execution.run = Run(self.execution)
        return self.execution.run

    def react(self, task_id):
        react_to(self.store, [task_id])

    def between_points(self, function):
        def call(*args):
            self.execution.point()
            time.sleep(self.write_time)
            result = function(*args)
            self.execution.point()
            return result

        return call

    def find_faults(self, seeds, samples, generate):
        """Yield a description of each execution that has a fault."""
        for seed in seeds:
            random, point_count = Random(seed), 0
            for interruption in [None, *INTERRUPTIONS * samples]:
                target = random.randint(1, point_count) if interruption else 0
                execution = self.execution = Execution(self, generate(seed), interruption, target)
                execution.execute()
                point_count = point_count or execution.point_count
                if execution.faults:
                    yield f"seed {seed}, {interruption} at {target}: {execution.faults}\n{execution.body}" + " | ".join(
                        execution.trace
                    )

    def close(self):
        self.loop.stop(1.0)
        self.app.close()


def find_faults(store, folder, seeds, samples, generate=generate, **settings):
    with simulate(seed=0), closing(Harness(store, folder, **settings)) as harness:
        return next(harness.find_faults(seeds, samples, generate), None)


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level("CRITICAL", "taskmq")
    yield
    # A branch whose exception was not retrieved logs it when it is collected. If that happens while a later test
    # parses source code, Python 3.11 raises SystemError there.
    gc.collect()


@pytest.mark.parametrize("part", range(PART_COUNT))
@pytest.mark.parametrize(
    ("store", "seeds"),
    [
        ("memory", range(size(60, 600))),
        pytest.param("sqlite", range(0, size(40, 300), 5), marks=extended),
        pytest.param("postgresql", range(5, size(20, 100), 5), marks=extended),
    ],
    ids=["memory", "sqlite", "postgresql"],
)
def test_interrupted_handler_follows_the_rule(store, seeds, part, tmp_path):
    assert find_faults(store, tmp_path, seeds[part::PART_COUNT], size(1, 3)) is None


@pytest.mark.timeout(size(300, 1800))
@pytest.mark.parametrize(("write_time", "first_seed"), [(0.001, 0), (0.5, 1000)], ids=["quick writes", "slow writes"])
def test_handler_with_safe_forms_follows_the_rule(write_time, first_seed, tmp_path):
    seeds = range(first_seed, first_seed + size(9, 100))
    assert find_faults("memory", tmp_path, seeds, 1, generate_safe, defaults="1.3", write_time=write_time) is None


@pytest.mark.timeout(size(300, 1800))
def test_handler_with_concurrent_timers_follows_the_rule(tmp_path):
    assert find_faults("memory", tmp_path, sorted({*range(size(60, 200)), 68, 139}), 0, generate_timed) is None
    assert find_faults("memory", tmp_path, range(size(5, 25)), 1, generate_timed) is None


@extended
@pytest.mark.usefixtures("slow_handler_thread")
def test_handler_that_catches_nothing_succeeds_without_delay(tmp_path):
    assert find_faults("memory", tmp_path, range(size(6, 40)), 1, generate_uncaught) is None


@pytest.mark.parametrize(
    ("store", "seed", "interruption", "target"),
    [
        pytest.param("memory", 79, "retry", 20, id="branch fails before its stored step"),
        pytest.param("memory", 274, "operator", 26, id="operator retries after a branch has failed early"),
        pytest.param("sqlite", 220, None, 0, id="event between two cursors"),
        pytest.param("memory", 362, "retry", 11, id="retry after the loser of a race is cancelled"),
        pytest.param("memory", 362, "timeout", 15, id="timeout after the loser of a race is cancelled"),
        pytest.param("memory", 377, "crash", 16, id="crash after a step is cancelled in its backoff"),
        pytest.param("memory", 424, "crash", 60, id="crash in the last attempt"),
        pytest.param("memory", 424, "timeout", 60, id="timeout in the last attempt"),
        pytest.param("memory", 508, "deploy", 73, id="removed step changes a decision after a plain await"),
        pytest.param("memory", 1677238936, None, 0, id="spawn finishes after its task group has failed"),
    ],
)
def test_rare_situation_follows_the_rule(store, seed, interruption, target, tmp_path):
    with simulate(seed=0), closing(Harness(store, tmp_path)) as harness:
        execution = harness.execution = Execution(harness, generate(seed), interruption, target)
        execution.execute()
    assert execution.faults == {}
    assert interruption is None or interruption.upper() in execution.trace


@pytest.mark.parametrize("is_caught", [False, True])
def test_step_that_finishes_after_its_task_group_has_failed_follows_the_rule(is_caught, tmp_path):
    group = ["group", "group", [["step", "slow", 0, 0.3, 0]], [["step", "failing", 1, 0.1, 0]]]
    body = [["saga", "saga", [group], [], "go"] if is_caught else group, ["sleep", "end", 2]]
    assert find_faults("memory", tmp_path, [0], 3, lambda _: Program(body, is_async=True, catches=is_caught)) is None


@pytest.mark.parametrize(
    ("owner", "name", "replacement"),
    [
        (replay.Replay, "_make_final", lambda *_: None),
        (replay.Replay, "cancel", lambda *_: None),
        (replay.Order, "is_due", lambda *_: True),
        (concurrency, "is_busy", lambda *_: False),
    ],
    ids=["no failure is final", "cancellations are forgotten", "any order", "a plain await counts as waiting"],
)
def test_weaker_rule_is_noticed(owner, name, replacement, monkeypatch, tmp_path):
    monkeypatch.setattr(owner, name, replacement)
    assert find_faults("memory", tmp_path, range(400), 0) is not None
