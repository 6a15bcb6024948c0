"""Endless workloads for the promises of scheduling: real workers, in simulated time, on the memory store or SQLite.

Every source replaces the tasks that it loses. The store's claims are recorded, so the order of starts is exact.
fairness_promises.py checks these records. Random programs compare the other stores with the memory store.
"""

import itertools
import time
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from random import Random

from taskmq import App, Budget, Defer, Limit, Partition, QueueConfig, Rate, current
from taskmq._stores.base import Enqueue
from taskmq.outcome import Ack

BACKLOG_SIZE = 30
CAP = 4
"""The ``max_running`` that the tasks of a source with ``operator_cap`` declare."""
KEYS = {
    "slots": Limit("key", 2),
    "window": Limit("key", rate="8/s"),
    "bucket": Limit("key", rate=Rate(count=10, per=1, burst=3)),
    "budget": Limit("key", budget=Budget(100, per=1)),
}
DEPLOYMENTS = ("constant", "setting", "operator")
"""The ways in which a key gets new numbers: in a handler's ``Limit`` or function, ``App(limits=…)`` or a command."""


def scale_limit(limit: Limit, factor: float) -> Limit:
    """Return a limit whose number is multiplied."""
    if limit.budget:
        return replace(limit, budget=Budget(int(limit.budget.amount * factor), per=1))
    if limit.rate:
        return replace(limit, rate=f"{int(limit.rate.count * factor)}/s")
    return replace(limit, n=int(limit.n * factor))


def room_of(limit: Limit) -> int:
    """Return a key's room: its budget, else its burst, else its number of slots."""
    if limit.budget:
        return limit.budget.amount
    return (limit.rate.burst or limit.rate.count) if limit.rate else limit.n


@dataclass(eq=False)
class Source:
    """A customer's supply of tasks.

    A ``backlog`` always has many tasks waiting, and a ``chain`` gets its next task when the last one has finished. A
    ``stream`` has a new partition for each task. ``urgent`` has occasional tasks of priority 9, and ``order`` is an
    ordered partition whose tasks are deferred once, and that gets urgent tasks. A backlog with ``order_count`` spreads
    its tasks over that many orders within its partition. A ``stray`` is one task whose handler no worker has.
    """

    kind: str
    name: str
    queue: str = "a"
    weight: int = 1
    handler: str = "first"
    limit: Limit | None = None
    seconds: float = 0.1
    has_partition: bool = True
    cancels: bool = False
    """Whether the first waiting task is cancelled now and then."""
    reports_half: bool = False
    operator_cap: int | None = None
    order_count: int = 0
    uses_former_code: bool = False
    """Whether the producer keeps running the code from before the deployment."""
    customer: str | None = None
    """The name of another source, whose partition this one shares."""
    priority: int = 0
    size: int = BACKLOG_SIZE
    max_running: int | None = None
    delay: float = 0

    @property
    def cost(self) -> int:
        return (self.limit and self.limit.cost) or 1


@dataclass(eq=False)
class Task:
    source: Source
    priority: int
    submitted_at: int
    """The number of starts before the task was enqueued."""
    is_deferred: bool = False


@dataclass
class Start:
    task: Task
    time: float
    running: int
    """How many tasks of the source are running, including this one."""

    @property
    def source(self) -> Source:
        return self.task.source


@dataclass
class Workload:
    sources: list[Source]
    workers: list[tuple[str, int]]
    """Each worker's queue and number of slots."""
    key: Limit | None = None
    aging_queue: str | None = None
    share: str | None = None
    """The setting ``share`` of the aging queue."""
    busy_queue: str | None = None
    """The queue whose workers never have a free slot."""
    deployment: str | None = None
    former_factor: float = 1
    """The key's number before the deployment, relative to that of ``key``."""
    had_function: bool = False
    """Whether the limit came from a function before the deployment, whatever it comes from afterwards."""
    length: int = 260
    began_at: float = 0
    """A time before the claim of the first recorded start."""
    starts: list[Start] = field(default_factory=list)
    waiting: dict[str, Task] = field(default_factory=dict)
    """The tasks that have not started, by id."""


def workload_of(seed: int) -> Workload:
    """Return a seed's workload. Its customers compete for workers, at a key in one queue, or at a key in two."""
    random = Random(seed)
    if seed % 3 == 0:
        kinds = ["backlog"] * random.randint(2, 3) + ["chain"] * random.randint(2, 4) + ["stream", "urgent", "order"]
        sources = [
            Source(kind, f"{kind}{number}", weight=random.choice((1, 1, 2, 5))) for number, kind in enumerate(kinds)
        ]
        sources.append(Source(random.choice(("backlog", "chain")), "unpartitioned", has_partition=False))
        sources.append(Source("backlog", "capped", weight=5, seconds=0.5, operator_cap=1))
        sources[0].order_count = sources[-1].order_count = 20
        return Workload(sources, [("a", random.choice((1, 2, 4)))] * random.randint(1, 2))
    key = KEYS[list(KEYS)[seed // 3 % len(KEYS)]]
    queues = "a" * (seed % 3 == 1) or "ab"
    kinds = ["backlog"] * 4 + random.choices(("chain", "stream"), k=2) + ["urgent"]
    sources = [
        Source(
            kind,
            f"{kind}{number}",
            queue=queues[number % len(queues)],
            weight=random.choice((1, 1, 2, 5)),
            handler=random.choice(("first", "second")),
            limit=replace(key, cost=random.choice((5, 10, 30, 60))) if key.budget else key,
            cancels=kind == "backlog" and random.random() < 0.3,
            reports_half=random.random() < 0.3,
        )
        for number, kind in enumerate(kinds)
    ]
    sources[0].order_count = 2 * BACKLOG_SIZE
    workload = Workload(sources, [(queue, 24) for queue in queues], key)
    variant = seed // (3 * len(KEYS)) % 3 if len(queues) == 2 else 0
    if variant == 1:
        workload.aging_queue = "b"
    elif variant == 2:
        workload.busy_queue, workload.workers[1], workload.length = "b", ("b", 1), 600
        sources.append(Source("backlog", "other work", queue="b", seconds=random.choice((0.3, 3))))
    return workload


def mixed_customers_of(seed: int) -> Workload:
    """Return a workload in which backlogs share their partitions with urgent tasks, with strays, or with both."""
    random = Random(seed)
    sources = [
        Source("backlog", f"backlog{number}", seconds=0.3, order_count=random.choice((0, 20))) for number in range(8)
    ]
    for customer in ("backlog0", "backlog1"):
        if seed % 3 != 1:
            handler = random.choice(("first", "second"))
            sources.append(Source("urgent", f"urgent of {customer}", handler=handler, customer=customer))
        if seed % 3 != 0:
            options = {"priority": random.choice((0, 5)), "order_count": random.choice((0, 1))}
            sources.append(Source("stray", f"stray of {customer}", handler="removed", customer=customer, **options))
    sources[0].max_running = random.choice((None, 1))
    return Workload(sources, [("a", 1)], length=400)


def aging_workload_of(seed: int) -> Workload:
    """Return a workload in which backlogs of different sizes and weights take turns in an aging queue."""
    random = Random(seed)
    sources = [
        Source(
            "backlog",
            f"backlog{number}",
            weight=random.choice((1, 2, 5)),
            size=random.choice((5, 200)),
            handler=random.choice(("first", "second")),
            order_count=random.choice((0, 20)),
        )
        for number in range(4)
    ]
    sources.append(Source("backlog", "unpartitioned", has_partition=False))
    return Workload(sources, [("a", random.choice((1, 2)))], aging_queue="a", share="starts")


OTHER_WORK = {
    "another handler": {"handler": "second"},
    "no key": {},
    "a wide key": {"limit": Limit("other", 100)},
    "a narrow key": {"limit": Limit("other", 1), "seconds": 0.03},
    "one order": {"order_count": 1, "seconds": 0.03},
    "many orders": {"order_count": 20},
    "due later": {"delay": 1},
    "an order due later": {"delay": 1, "order_count": 1, "seconds": 0.03},
    "a narrow key due later": {"delay": 1, "limit": Limit("other", 1), "seconds": 0.03},
    "urgent and capped": {"priority": 5, "max_running": 1},
    "unpartitioned": {"has_partition": False},
}
"""The kinds of older backlog that a customer may have in addition to its tasks at a shared key."""


def mixed_key_of(other_work: str, key_kind: str, slots: int) -> Workload:
    """Return a workload in which two customers share a key, and one of them has an older backlog of other work."""
    key = KEYS[key_kind]
    limit = replace(key, cost=10) if key.budget else key
    other = Source("backlog", "mixed", size=300, **OTHER_WORK[other_work])
    sources = [
        other,
        Source("backlog", "mixed at the key", limit=limit, customer="mixed", has_partition=other.has_partition),
        Source("backlog", "neighbour", limit=limit, seconds=0.11),
        *(Source("backlog", f"busy{number}", seconds=0.17 + number / 50) for number in range(3)),
    ]
    return Workload(sources, [("a", slots)], key, length=150 * slots)


def deployment_of(seed: int) -> Workload:
    """Return a workload whose key is raised or lowered while the workers and producers of the former code continue."""
    random = Random(seed)
    key = list(KEYS.values())[(seed + seed // 8) % len(KEYS)]
    sources = [
        Source(
            "backlog",
            f"backlog{number}",
            weight=random.choice((1, 1, 2)),
            handler=f"handler{number}",
            limit=replace(key, cost=random.choice((5, 10, 30))) if key.budget else key,
            uses_former_code=number % 2 == 0,
        )
        for number in range(4)
    ]
    sources[0].order_count = 2 * BACKLOG_SIZE
    deployment, former_factor = DEPLOYMENTS[seed // 2 % len(DEPLOYMENTS)], (0.5, 3)[seed % 2]
    return Workload(sources, [("a", 24)], key, deployment=deployment, former_factor=former_factor, length=120)


class _Run:
    def __init__(self, workload: Workload, url: str) -> None:
        self.workload = workload
        key, deployment = workload.key, workload.deployment
        self.app = App(
            url,
            queues={name: QueueConfig(order="aging", share=workload.share) for name in workload.aging_queue or ""},
            limits={key.key: key} if deployment == "setting" else {},
        )
        self.former_app = App(url)
        self.former_app._store = self.app.store
        # The setting and the operator go before the numbers of the handlers.
        self._define_handlers(self.app, 2 if deployment in ("setting", "operator") else 1)
        self._define_handlers(self.former_app, workload.former_factor)
        self.tasks: dict[str, Task] = {}
        self.running = dict.fromkeys(workload.sources, 0)
        self.numbers = itertools.count()
        self.order_numbers = {source: itertools.cycle(range(source.order_count)) for source in workload.sources}
        store = self.app.store
        self._claim, self._settle = store.claim, store.settle
        store.claim, store.settle = self._record_claim, self._record_outcomes
        store.settle_and_claim = lambda settle, claim: (store.settle(settle), store.claim(claim))

    def _define_handlers(self, app: App, factor: float) -> None:
        for name, source in {source.handler: source for source in self.workload.sources}.items():
            options = {}
            if self.workload.deployment:
                limit = source.limit if factor == 1 else scale_limit(source.limit, factor)
                had_function = self.workload.had_function and app is self.former_app
                options["limit"] = (lambda limit=limit: limit) if had_function else limit
            if source.kind != "stray":
                app.task(name=name, **options)(lambda: self._work())

    def _work(self) -> None:
        task = self.tasks[current().task_id]
        time.sleep(task.source.seconds)
        if task.source.reports_half and task.source.limit.budget:
            current().report_cost(task.source.cost // 2)
        if task.source.kind == "order" and not task.is_deferred:
            task.is_deferred = True
            self.submit(task.source, priority=9 * (next(self.numbers) % 2))
            raise Defer(0.2)

    def submit(self, source: Source, priority: int = 0) -> None:
        code = {"stream": f"{source.name}-{next(self.numbers)}", "order": f"!{source.name}"}.get(
            source.kind, source.customer or source.name
        )
        priority, max_running = priority or source.priority, CAP if source.operator_cap else source.max_running
        partition = Partition(code, source.weight, max_running) if source.has_partition else None
        options = {"queue": source.queue, "priority": priority, "partition": partition}
        if not self.workload.deployment:
            options["limit"] = source.limit
        if source.delay:
            options["delay"] = source.delay
        if source.order_count:
            options["ordered_by"] = f"{source.name}/{next(self.order_numbers[source])}"
        app = self.former_app if source.uses_former_code else self.app
        handler = app.ref(source.handler) if source.kind == "stray" else app.handlers[source.handler]
        message = handler.using(**options).message()
        self.tasks[message.id] = self.workload.waiting[message.id] = Task(source, priority, len(self.workload.starts))
        self.app.store.enqueue(Enqueue(messages=[message]))

    def _record_claim(self, params):
        claimed = self._claim(params)
        for delivery in claimed.deliveries:
            task = self.tasks[delivery.id]
            self.running[task.source] += 1
            self.workload.waiting.pop(delivery.id, None)
            if task.source.kind != "stray":
                self.workload.starts.append(Start(task, time.monotonic(), self.running[task.source]))
        for source in [self.tasks[delivery.id].source for delivery in claimed.deliveries]:
            if source.kind in ("backlog", "stream"):
                self.submit(source)
        return claimed

    def _record_outcomes(self, params):
        results = self._settle(params)
        for item in params.items:
            source = self.tasks[item.delivery.id].source
            self.running[source] -= 1
            if source.kind == "chain" and isinstance(item.outcome, Ack):
                self.submit(source)
        return results

    def _operate(self, tick: int) -> None:
        """Enqueue the occasional tasks, and cancel some."""
        for source in self.workload.sources:
            waiting_ids = [task_id for task_id, task in self.workload.waiting.items() if task.source is source]
            if source.kind == "urgent" and tick % 3 == 0 and not waiting_ids:
                self.submit(source, priority=9)
            if source.cancels:
                self.app.store.cancel(waiting_ids[:1])
                del self.workload.waiting[waiting_ids[0]]
                self.submit(source)

    def _start_workers(self, stack: ExitStack, app: App) -> None:
        for queue, slots in self.workload.workers:
            stack.enter_context(app.worker(queues=[queue], concurrency=slots, prefetch=0))

    def _deploy(self, stack: ExitStack) -> None:
        """Start the new workers, and record only the starts after the former numbers have stopped counting."""
        key = self.workload.key
        time.sleep(1)
        if self.workload.deployment == "operator":
            self.app.limit(key.key).configure(n=key.n, rate=key.rate, budget=key.budget)
        self._start_workers(stack, self.app)
        time.sleep(2)
        self.workload.starts.clear()
        self.workload.began_at = time.monotonic()

    def run(self) -> None:
        workload = self.workload
        self.app.store.configure_queues(self.app.config.queues)
        if workload.key:  # at a key, waiting counts from when a task is parked
            self.app.limit(workload.key.key).pause()
        for source in workload.sources:
            for _ in range({"backlog": source.size, "stream": 4, "urgent": 0}.get(source.kind, 1)):
                self.submit(source)
            if source.operator_cap:
                self.app.partition(source.queue, source.name).configure(max_running=source.operator_cap)
        with self.app, ExitStack() as stack:
            self._start_workers(stack, self.former_app if workload.deployment else self.app)
            workload.began_at = time.monotonic()
            if workload.key:
                self.app.limit(workload.key.key).resume()
            if workload.deployment:
                self._deploy(stack)
            for tick in range(1000):
                time.sleep(0.5)
                if len(workload.starts) >= workload.length:
                    break
                self._operate(tick)
            recorded_starts = workload.starts[:]
        workload.starts = recorded_starts


def run(workload: Workload, url: str = "memory://") -> Workload:
    """Run a workload until it has had its number of starts. The caller provides the simulated time."""
    _Run(workload, url).run()
    return workload
