"""Random mixes of workflows, schedules, partitions and limits, with kills, cancels, purges and expiry.

At the end every task has finished, or ``doctor`` names what blocks it; and once its advice is followed, everything
finishes. Each program is seeded by its number. ``TASKMQ_EXAMPLES`` sets how many programs run on each store.
"""

import os
import random
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from taskmq import (
    App,
    Dead,
    Defer,
    InvalidArgument,
    Limit,
    Retry,
    TaskInfo,
    TaskState,
    current,
    ended,
    failed,
    optional,
)
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._jobs.schedules.scheduler import decide_due
from taskmq._jobs.workflows.blockers import WorkflowView, awaits_turn, partition_holder
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._model.ids import number_of, workflow_of
from taskmq._model.message import Delivery
from taskmq._rules.workflow import parents_of
from taskmq._stores.base import Claim, Extend, Finding, Renewal, Settle, Settlement, Wait, WorkerInfo
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from tests.stores.factories import STORES, rabbitmq_with_state
from tests.stores.graphs import random_edges
from tests.stores.scenarios.places import LEASE, Factory, Places, us
from tests.support.rabbitmq_server import GROUP
from tests.support.signals import TIMEOUT

EXAMPLES = int(os.environ.get("TASKMQ_EXAMPLES", "0"))
QUEUES = ("free", "holding", "narrow")
CODES = ("!x", "!y", "!z", "p")
BEHAVIOURS = ("succeed",) * 5 + ("die", "fail once", "defer once")
ACTIONS = 45
HOUR = 3601
LOOP = LoopThread()


class Program:
    """An app, a worker and an operator that act at random on one store, with a fake clock."""

    def __init__(self, environment: Places, seed: int) -> None:
        self.places = environment
        self.random = random.Random(seed)
        self.app = app = App("memory://")
        app._store = environment.store
        self.held: list[Delivery] = []
        self.schedules: list[str] = []
        self.interrupted: set[str] = set()
        self.enqueued: dict[str, str] = {}
        """The queue of each task that was enqueued directly, by id."""

        @app.task(name="work", retry=Retry(max_attempts=2, base=0, jitter=False))
        def work(behaviour: str, *results: Any) -> None:
            if behaviour == "die":
                raise Dead("planned")
            if behaviour == "fail once" and current().attempt == 1:
                raise ValueError("planned")
            if behaviour == "defer once" and current().epoch == 1:
                raise Defer(self.defer_seconds)

        @app.task(name="expand", retry=Retry(max_attempts=2, base=0, jitter=False))
        def expand(seed: int, depth: int, *results: Any) -> Any:
            return self.steps(random.Random(seed), depth + 1, maximum=3)

        self.work, self.expand = work, expand
        self.executor = Executor(app, LOOP)
        self.configure()

    defer_seconds = 20

    def configure(self) -> None:
        self.app.queue("free").configure(order=self.random.choice(["strict", "aging"]))
        self.app.queue("holding").configure(on_dead="hold")
        self.app.queue("narrow").configure(max_running=2)

    def actions(self) -> dict[Callable[[], object], int]:
        """Return what may happen next, with weights."""
        app = {self.enqueue: 4, self.transfer: 2, self.start: 4, self.interrupt_start: 1, self.schedule: 1}
        worker = {self.claim: 9, self.finish: 12, self.kill: 2, self.pass_time: 3}
        operator = dict.fromkeys((self.cancel, self.retry, self.purge, self.delete, self.pause, self.skip), 1)
        return {**app, **worker, **operator}

    def run(self) -> None:
        actions = self.actions()
        for action in self.random.choices(list(actions), list(actions.values()), k=ACTIONS):
            action()
        self.kill()

    # ── the app ──

    def options(self, rng: random.Random) -> dict[str, Any]:
        choices: dict[str, tuple[float, list[Any]]] = {
            "queue": (1.0, [*QUEUES]),
            "partition": (0.5, [*CODES]),
            "priority": (0.2, [5]),
            "limit": (0.2, [Limit("one", 1), Limit("paced", rate="2/m")]),
            "delay": (0.1, [15]),
            "expires": (0.1, [20]),
            "deadline": (0.1, [50]),
        }
        return {name: rng.choice(values) for name, (chance, values) in choices.items() if rng.random() < chance}

    def steps(self, rng: random.Random, depth: int, maximum: int) -> list[Any]:
        """Build a random graph of steps. Some of them return further steps."""
        steps: list[Any] = []
        for edges in random_edges(rng, maximum):
            results = [steps[parent - 1] for when, parent in edges if when == "ok"]
            after = [(ended if when == "ended" else failed)(steps[n - 1]) for when, n in edges if when != "ok"]
            options = {**self.options(rng), "after": after}
            if depth < 2 and rng.random() < 0.25:
                steps.append(self.expand.using(**options).step(rng.getrandbits(30), depth, *results))
            else:
                steps.append(self.work.using(**options).step(rng.choice(BEHAVIOURS), *results))
        return [optional(step) if rng.random() < 0.5 else step for step in steps]

    def enqueue(self) -> None:
        handle = self.work.using(**self.options(self.random)).enqueue(self.random.choice(BEHAVIOURS))
        self.enqueued[handle.id] = handle.queue

    def transfer(self) -> None:
        """Enqueue tasks that block their ordered partitions while they wait for steps, which can deadlock."""
        queue = self.random.choice(QUEUES)
        for code in self.random.sample(CODES[:3], 2):
            self.expand.using(queue=queue, partition=code).enqueue(self.random.getrandbits(30), 0)

    def start(self) -> None:
        deadline = self.random.choice([None, None, None, 40])
        self.app.start(self.steps(self.random, 0, maximum=6), queue=self.random.choice(QUEUES), deadline=deadline)

    def interrupt_start(self) -> None:
        """Start a workflow whose caller dies before the first step is stored."""
        store: Any = self.places.store
        start_steps = store.start_steps

        def store_some(params: Any, connection: Any = None) -> None:
            self.interrupted.add(params.messages[0].id)
            partial_messages = [message for message in params.messages if number_of(message.id) != 1]
            start_steps(type(params)(workflow=params.workflow, messages=partial_messages, stages=params.stages))
            raise InterruptedError

        store.start_steps = store_some
        with suppress(InterruptedError):
            self.start()
        del store.start_steps

    def schedule(self) -> None:
        if len(self.schedules) < 2:
            self.schedules.append(name := f"hourly{len(self.schedules)}")
            message = self.work.using(queue=self.random.choice(QUEUES)).message(self.random.choice(BEHAVIOURS[:-1]))
            self.app.schedule(name, message, every="1h", overlap=self.random.choice(["skip", "queue"]))
            self.app.schedule(name).run()

    # ── the worker ──

    def claim_from(self, queues: list[str], limit: int) -> bool:
        """Claim tasks, and return whether claiming again may bring more."""
        claimed = self.places.store.claim(Claim(queues=queues, limit=limit, worker="w", lease=us(LEASE), runs=False))
        self.held += claimed.deliveries
        return claimed.more or bool(claimed.deliveries)

    def claim(self) -> None:
        self.claim_from(self.random.sample(QUEUES, self.random.randint(1, 3)), self.random.randint(1, 4))

    def finish(self) -> None:
        if self.held:
            delivery = self.held.pop(self.random.randrange(len(self.held)))
            self.places.store.settle(Settle(items=[Settlement(delivery, self.executor.run(delivery))]))

    def kill(self) -> None:
        """Lose all claimed tasks: some before their start, and some after their handler has returned."""
        for delivery in self.held:
            if self.random.random() < 0.6:
                self.places.store.extend(Extend(items=[Renewal(delivery, started=True)]))
                self.executor.run(delivery)
        self.held = []

    def pass_time(self) -> None:
        self.places.advance(self.random.choice([1, 16, LEASE + 1, 61]))
        if self.random.random() < 0.5:
            self.maintain()

    def maintain(self) -> None:
        self.places.maintain()
        recover_workflows(self.places.store)
        decide_due(self.places.store)

    # ── the operator ──

    def tasks(self, predicate: Callable[[TaskInfo], bool] = lambda task: not task.state.terminal) -> list[TaskInfo]:
        return sorted(filter(predicate, self.app.tasks()), key=lambda task: (task.queue, task.seq))

    def cancel(self) -> None:
        """Cancel a task with its steps, or alone, as a cancel that was interrupted does."""
        if tasks := self.tasks():
            task_id = self.random.choice(tasks).id
            if self.random.random() < 0.5:
                self.app.handle(task_id).cancel()
            else:
                self.places.store.cancel([task_id])

    def retry(self) -> None:
        if tasks := self.tasks(lambda task: task.state is TaskState.FAILED):
            self.places.store.replay([self.random.choice(tasks).id], self.random.choice([None, None, *QUEUES]))

    def any_scope(self) -> Any:
        queue = self.random.choice(QUEUES)
        return self.random.choice([self.app.queue(queue), self.app.partition(queue, self.random.choice(CODES))])

    def purge(self) -> None:
        self.any_scope().purge()

    def pause(self) -> None:
        self.any_scope().pause()

    def delete(self) -> None:
        queue = self.random.choice(QUEUES)
        self.app.tasks(queue=queue).purge_all()
        with suppress(InvalidArgument):
            self.app.queue(queue).delete()

    def skip(self) -> None:
        partition = self.app.partition(self.random.choice(QUEUES), self.random.choice(CODES[:3]))
        self.random.choice([partition.skip_head, partition.release])()

    # ── the end ──

    def drain(self) -> list[TaskInfo]:
        """Work and maintain until an hour and more brings no change; return the unfinished tasks."""
        before, quiet = None, 0
        for _ in range(100):
            self.places.advance(HOUR)
            self.maintain()
            worked = False
            while self.claim_from([*QUEUES], 10):
                worked = worked or any(not task.body.count(b'"tick"') for task in self.held)
                while self.held:
                    self.finish()
            unfinished = self.tasks()
            now = [(task.id, task.state) for task in unfinished if task.tick is None]
            quiet = quiet + 1 if now == before and not worked else 0
            if not unfinished or quiet == 3:  # a blocked schedule has skipped a run by then
                return unfinished
            before = now
        raise AssertionError("the work never ends")

    def doctor(self) -> list[Finding]:
        worker = WorkerInfo(
            id="w",
            host="h",
            pid=1,
            queues=QUEUES,
            pool="solo",
            concurrency=1,
            version="1",
            started_at=0,
            handlers=[*self.app.handlers, ROOT],
        )
        self.places.store.heartbeat(worker, us(LEASE))
        return self.app.doctor()

    def blocker_is_named(self, task: TaskInfo, findings: list[Finding], seen: frozenset[str] = frozenset()) -> bool:
        """Follow what a task waits for, up to something that a finding names."""
        store = self.places.store

        def is_reported(check: str, *fragments: str) -> bool:
            return any(
                finding.check == check and all(word in finding.text for word in fragments) for finding in findings
            )

        def follow(other: TaskInfo | None) -> bool:
            return (
                other is not None and other.id not in seen and self.blocker_is_named(other, findings, seen | {task.id})
            )

        if task.state.terminal:
            return is_reported("workflows", task.id)
        if awaits_turn(task):
            return follow(store.get([WorkflowView(store, workflow_of(task.id)).stages[0].root or ""])[0])
        if task.state is TaskState.WAITING and task.returned is not None:
            return any(map(follow, WorkflowView(store, task.returned.workflow).active_steps()))
        if is_reported("paused", f"queue {task.queue} "):
            return True
        if task.partition is None:
            return False
        holder = partition_holder(store, task.queue, task.partition)
        return is_reported("partitions", task.partition, f"queue {task.queue} ") or follow(holder)

    def check_final_steps(self) -> None:
        """Check that no step which asks only for the end of others is left in a workflow that has concluded."""
        for root in self.tasks(lambda task: task.reason == "steps" and task.returned is not None):
            assert root.returned is not None
            view = WorkflowView(self.places.store, root.returned.workflow)
            parents = parents_of(view.stages)
            for stage in view.stages[1:]:
                final = all(when == "ended" for when, _ in parents.get(stage.first, ()))
                assert not (final and stage.waits and stage.size), f"final step {stage.first} of {root.id} never ran"

    def follow_advice(self, findings: list[Finding]) -> None:
        for name in self.schedules:
            self.app.schedule(name).pause()
        for finding in findings:
            if finding.check == "paused":
                self.app.queue(finding.queue or "").resume()
            elif finding.check == "partitions":
                for info in self.places.store.partitions(finding.queue or "", stopped=True):
                    partition = self.app.partition(info.queue, info.code)
                    partition.resume()
                    if info.held_by is not None:
                        partition.skip_head()
            elif finding.check == "workflows" and "workflow cancel " in finding.fix:
                self.app.handle(finding.fix[-32:]).cancel()

    def check(self) -> None:
        """Check that doctor names every blocker, and follow its advice until all tasks have finished."""
        for attempt in range(30):
            unfinished = self.drain()
            if not unfinished:
                return
            findings = self.doctor()
            for task in unfinished:
                why = self.app.why(task.id)
                assert self.blocker_is_named(task, findings), f"task {task.id} is {task.state}: {why}; {findings}"
                assert "its turn" not in why, why
            for name in (
                {task.tick.schedule for task in unfinished if task.tick and not task.replays} if attempt == 0 else ()
            ):
                assert any(f"schedule {name} is blocked" in finding.text for finding in findings), findings
            self.check_final_steps()
            self.follow_advice(findings)
        raise AssertionError("following doctor's advice does not finish the tasks")


class BrokerProgram(Program):
    """The same with the features of RabbitMQ: no workflows, limits, cancels or purges, and no fake delays."""

    defer_seconds = 0

    def configure(self) -> None:
        """Allow orders, which a broker cannot hold. It supports no other settings."""
        for name in QUEUES:
            self.app.queue(name).configure(on_dead="continue")

    def actions(self) -> dict[Callable[[], object], int]:
        return {
            self.enqueue: 12,
            self.schedule: 1,
            self.claim: 9,
            self.finish: 12,
            self.kill: 1,
            self.pause: 1,
            self.pass_time: 3,
        }

    def options(self, rng: random.Random) -> dict[str, Any]:
        options = super().options(rng)
        unsupported = ("limit", "delay", "partition" if options.get("partition") == "p" else "")
        return {name: value for name, value in options.items() if name not in unsupported}

    def any_scope(self) -> Any:
        return self.app.queue(self.random.choice(QUEUES))

    def kill(self) -> None:
        """Close the connection, which is what ends a lease on a broker."""
        super().kill()
        self.places.store.close()
        self.app._store = self.places.store = self.places.open()

    def work_off(self, queues: set[str]) -> None:
        """Work until every task that was enqueued into these queues has finished."""
        ids, end = [task for task, queue in self.enqueued.items() if queue in queues], time.monotonic() + TIMEOUT
        while unfinished := [
            task_id
            for task_id, task in zip(ids, self.places.store.get(ids), strict=True)
            if not (task and task.state.terminal)
        ]:
            assert time.monotonic() < end, f"tasks {unfinished} never finish: {self.doctor()}"
            if not self.claim_from([*QUEUES], 10):
                self.places.lose_leases()
                self.places.store.wait(Wait(queues=QUEUES, timeout=0.1))
            while self.held:
                self.finish()

    def check(self) -> None:
        paused = {queue.name for queue in self.places.store.stats() if queue.config.paused}
        self.work_off({*QUEUES} - paused)
        tasks = self.places.store.get(list(self.enqueued))
        waiting = {
            queue
            for queue, task in zip(self.enqueued.values(), tasks, strict=True)
            if not (task and task.state.terminal)
        }
        findings = self.doctor()
        assert waiting <= {finding.queue for finding in findings if finding.check == "paused"}, findings
        self.follow_advice(findings)
        self.work_off({*QUEUES})


def run_programs(
    kind: type[Program], factory: Factory, count: int, folder: Path, log: pytest.LogCaptureFixture
) -> None:
    for seed in range(EXAMPLES or count):
        log.clear()
        with Places(factory, folder) as environment:
            program = kind(environment, seed)
            try:
                program.run()
                program.check()
                stalled = {message.split()[1] for message in log.messages if " is stalled" in message}
                assert stalled <= program.interrupted, "the store did not count the end of a step"
            except Exception as error:
                error.add_note(f"in program {seed}")
                raise


@pytest.mark.parametrize(
    ("store", "count"),
    [("memory", 20), ("redis", 4), ("redis-cluster", 3)],
)
def test_every_task_finishes_or_doctor_names_its_blocker(
    store: str, count: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Whatever happens, no task waits without a finding, and following the findings finishes all tasks."""
    run_programs(Program, STORES[store], count, tmp_path, caplog)


@GROUP
def test_every_task_on_rabbitmq_finishes_or_doctor_names_its_blocker(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The same holds for the features that RabbitMQ has."""
    run_programs(BrokerProgram, rabbitmq_with_state, 1, tmp_path, caplog)
