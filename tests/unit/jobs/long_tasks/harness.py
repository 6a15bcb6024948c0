"""Run a generated handler with interruptions."""

import sqlite3
import time
from collections import Counter
from contextlib import closing, suppress
from itertools import count
from random import Random

import psycopg

from taskmq import App, Dead, Retry, TaskMQError, TaskState, TransportError, current
from taskmq._jobs.endings.reactions import react_to
from taskmq._jobs.long_tasks import replay
from taskmq._stores.base import Claim, Extend, Maintain, Renewal, Settle, Settlement
from taskmq._worker.core.attempt import Stop
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.support.sql_servers import postgres_server
from tests.unit.jobs.long_tasks.programs import (
    ROW_COUNT,
    SECRET,
    Glitch,
    Observer,
    Run,
    deploy,
    drive,
)

INTERRUPTIONS = ["crash", "shutdown", "deploy", "retry", "cancel", "timeout", "operator", "request"]
"""A worker learns of a "cancel" from a heartbeat, and of a "request" to cancel only from its own writes."""
LEASE = 30
MAX_CLAIMS = 300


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
            claim = store.claim(Claim(queues=["default"], limit=1, worker="w", lease=LEASE * 10**6))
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

    def __init__(self, name, folder, write_time=0.001):
        self.write_time = write_time
        self.clock, self.connect, self.loop, self.numbers = FakeClock(), None, LoopThread(), count()
        self.app = App("memory://", encryption_keys=["k" * 43 + "="])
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
        for method in ("save_checkpoints", "enqueue"):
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
