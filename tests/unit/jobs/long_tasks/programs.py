"""Generate long tasks, run them through ``current()``, and judge them by what a user would see.

A *program* is a tree of nodes, each a list that starts with its kind. An ``Observer`` follows one task through all its
runs. It reads only what the handler and its functions observe, never the stored values, and reports these faults:

history   What a handler had seen when it called a step that ran, every later run sees too, in that order.
          A resumed run in which a branch has failed outside a step omits that branch's outcomes, so it sets no order.
twice     A function that has returned is not called again, unless the worker died before anybody saw its result.
undone    A step does not start after the compensation or fallback for it, and no run takes both sides of a decision.
policy    A step's function is not called after it has failed ``max_attempts`` times, until an operator retries.
late      After a request to cancel, the handler starts no step once it has seen the result of a step that ran later.
early     A timeout that allows enough time for its steps does not expire.
slow      Steps behind a semaphore take no longer than they would in sequence.
value     A step or a topic gives every run the same value, and no post is read twice.
"""

import asyncio
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import count
from random import Random
from typing import Annotated

from taskmq import Encrypted, Retry, TaskFailed, current

SECRET = "a-secret-of-"
ROW_COUNT = 3
MAX_NODES = 7
"""Programs are small, so that every point of interruption can be tried."""


class StepError(Exception):
    """The failure of a step. Its argument is the step's name."""


class Glitch(Exception):
    """A passing error outside any step."""


@dataclass
class Position:
    """The value of a cursor."""

    row: int
    token: Annotated[str, Encrypted] = SECRET


@dataclass
class Notice:
    """The value of an event."""

    name: Annotated[str, Encrypted]


FAILURES = (StepError, TaskFailed)


@dataclass(frozen=True)
class Program:
    """If it ``catches`` nothing, all failures of its steps pass, so the task can succeed.

    It ``must_succeed`` if no step follows a failure either.
    """

    body: list
    is_async: bool
    catches: bool
    must_succeed: bool = False
    timeout: float | None = None


@cache
def generate(seed, *, is_async=None, has_senders=True):
    """Return a program. Without ``has_senders``, it needs no other task, message or database."""
    random, numbers = Random(seed), count()
    is_async, catches = seed % 3 > 0 if is_async is None else is_async, seed % 4 > 0

    def name():
        return f"n{next(numbers)}"

    def step(failure_rate=0.35):
        failure_count = random.choice([1, 1, 2, 99] if catches else [1, 2]) if random.random() < failure_rate else 0
        tries = random.choice([0, 0, 0, 0, 1, 2, 3] if catches else [0, 0, 3])
        return ["step", name(), failure_count, random.choice([0, 0, 0.1, 0.3]) * is_async, tries]

    def wait():
        if random.random() < 0.4:
            return ["sleep", name(), random.choice([2, 6])]
        timeout = random.choice([None, 4]) if has_senders else 4
        return [random.choice(["receive", "receive", "topic"]), name(), timeout, random.choice([0, 3, 5])]

    def block(depth):
        return [node(depth) for _ in range(random.choice([1, 1, 2] if depth else [1, 2, 2]))]

    def node(depth):
        kinds = ["step"] * [1, 6, 4][depth] + ["wait", "emit", "cursor"] + ["child"] * has_senders
        kinds += ["plain", "plain"] * is_async * bool(depth)
        if depth < 2:
            kinds += ["outer"] + ["saga", "saga", "cleanup", "flag", "again"] * catches
            kinds += ["gather", "group", "background", "background"] * is_async
            kinds += ["approval"] * is_async * has_senders + ["race", "collect", "timeout"] * is_async * catches
        kind, inner = random.choice(kinds), lambda: block(depth + 1)
        saga = lambda: [[step(0.7), *inner()[1:]][:: random.choice([1, -1])], inner()[1:]]  # noqa: E731
        branches = lambda: [inner(), inner()]  # noqa: E731
        arguments = {
            "plain": lambda: [random.choice([0.02, 0.07, 0.2])],
            "child": lambda: [catches and random.random() < 0.3, random.choice([1, 1, 3])],
            "outer": lambda: [inner(), random.choice([0, 0, 3])],
            **dict.fromkeys(
                ["saga", "flag", "cleanup"], lambda: [*saga(), random.choice(["go", "go", "raise", "new"])]
            ),
            **dict.fromkeys(["gather", "group", "collect"], branches),
            "background": lambda: [random.choice([wait, step])(), inner(), inner()[1:], not catches or seed % 2],
            "race": lambda: [random.choice([wait, step])(), random.choice([wait, step])(), random.random() < 0.6],
            "again": lambda: [random.choice([1, 2, 4])],
            "timeout": lambda: [["step", name(), 0, 0.3, 0]],
        }
        if kind in ("step", "wait"):
            return step() if kind == "step" else wait()
        return [kind, name(), *arguments.get(kind, list)()]

    while len(nodes_of(body := block(0))) > MAX_NODES:
        pass
    opening = [["transaction", name(), random.random() < 0.7]] * (has_senders and seed % 5 == 0)
    return Program([*opening, *body, *[["sleep", "end", 2]] * random.randrange(2), step(0.1)], is_async, catches)


@cache
def generate_timed(seed):
    """Return a program with concurrent and nested timeouts of steps. A timeout may expire immediately, or never."""
    random, numbers = Random(seed), count()
    scale = random.choice([1, 1, 1, 60])  # 60 exceeds the time for which a replay waits for a branch

    def node(kind, *arguments):
        return [kind, f"n{next(numbers)}", *arguments]

    def duration():
        return scale * random.uniform(0.1, 0.9)

    def step(failure_count=0):
        return node("step", failure_count, duration(), 0)

    def part():
        kind = random.choice(["limit"] * 5 + ["group"])
        if kind == "group":
            return node("saga", [node("group", [step()], [step(99)])], [], "go")
        branches = node(random.choice(["gather", "group"]), [step()], [step()])
        inner_limit = node("time_limit", [step()], duration())
        body = [*(step() for _ in range(random.choice([0, 0, 1, 2]))), random.choice([step(), branches, inner_limit])]
        return node("time_limit", body, len(body) * duration() if random.random() < 0.85 else 0.001)

    blocks = [[*[step()] * random.randrange(2), part()] for _ in range(random.choice([2, 3, 4]))]
    return Program([node("gather", *blocks), step(), ["sleep", "end", 2], step()], is_async=True, catches=True)


@cache
def generate_uncaught(seed):
    """Return a program that catches nothing, with a listener, steps behind a semaphore and a generous timeout."""
    random, numbers = Random(seed), count()

    def node(kind, *arguments):
        return [kind, f"n{next(numbers)}", *arguments]

    def step(failure_rate=0):
        return node("step", int(random.random() < failure_rate), random.choice([0.1, 0.3]), 0)

    payouts = node("throttle", [step(), step(0.7), step(), step(), step()], random.choice([1, 2, 3]))
    timed_steps = node("gather", [node("in_time", [step(), step()])], [node("step", 0, 3, 0)])
    body = [*random.sample([payouts, timed_steps, node("listen")], 3), ["sleep", "end", 2], step()]
    body = [node("hang"), *body] if seed % 2 else body
    return Program(body, is_async=True, catches=False, must_succeed=True, timeout=60)


@cache
def generate_safe(seed):
    """Return a program with steps with timeouts, ``wait_first``, ``gather`` and a semaphore."""
    random, numbers, is_async = Random(seed), count(), seed % 3 > 0

    def node(kind, *arguments):
        return [kind, f"n{next(numbers)}", *arguments]

    def step():
        return node("step", int(random.random() < 0.2), random.choice([0, 0.1]) * is_async, 3)

    def part():
        kind = random.choice(["limited", "limited", "first", "first", "step", "sleep"])
        if kind == "limited":
            return node(kind, random.choice([0.1, 0.3, 0.3]))
        if kind == "first":
            return node(kind, random.sample([0, 1, 3, 5, 6], 2), random.choice([None, 4]), random.random() < 0.3)
        return step() if kind == "step" else node(kind, 2)

    body = [part() for _ in range(random.choice([1, 2]))]
    if is_async:
        payouts = node("throttle", [node("step", 0, 0.1, 0) for _ in range(4)], 2)
        body.insert(random.randrange(2), random.choice([node("gather", [part()], [part()]), payouts]))
    return Program([*body, ["sleep", "end", 2], step()], is_async, catches=True)


def _is_block(part):
    return isinstance(part, list) and bool(part) and isinstance(part[0], list)


def nodes_of(body):
    return [
        inner for node in body for inner in [node, *nodes_of([n for part in node if _is_block(part) for n in part])]
    ]


def deploy(body, random):
    """Return new code in which steps are added, removed and swapped. What is caught or raced stays as it is."""
    new_body = []
    for node in body:
        if node[0] in ("gather", "group", "outer"):
            node = [deploy(part, random) if _is_block(part) else part for part in node]
        if random.random() < 0.25 and node[0] != "transaction":
            new_body.append(["step", f"new{random.random():.5f}", 0, random.choice([0, 0.1]), 0])
        if node[0] == "step" and new_body and new_body[-1][0] == "step" and random.random() < 0.5:
            new_body.insert(-1, node)
        elif node[0] != "step" or random.random() > 0.25:
            new_body.append(node)
    return new_body or [["plain", "nothing", 0]]


def drive(coroutine):
    """Run a coroutine of a plain handler, which never yields."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a plain handler has awaited")


@dataclass
class Observer:
    """What has happened to one task. A subclass interrupts it, and provides children and transactions."""

    program: Program
    faults: dict = field(default_factory=dict)
    trace: list = field(default_factory=list)
    has_new_code: bool = False
    is_cancel_requested: bool = False
    write_time: float = 0.0

    def __post_init__(self):
        self.body, self.run_count = self.program.body, 0
        self.calls, self.failures, self.rows = Counter(), Counter(), Counter()
        self.returned, self.barred, self.known, self.returned_after_request = set(), set(), set(), set()
        self.sent = []
        """The names of the messages in the order in which they were sent, if the subclass knows it."""
        self.histories, self.sides, self.values, self.mail = {}, {}, {}, {}

    def point(self):
        """Mark a moment at which the task may be interrupted."""

    def reach(self, node):
        """Mark the moment before a node."""

    def fault(self, kind, text):
        self.faults.setdefault(kind, text)

    def crash(self, run):
        """Allow the repetition of calls whose outcomes the handler has not seen."""
        run.is_over = True
        self.returned &= self.known
        self.failures -= run.failures

    def replace_code(self, body):
        """Use new code in later runs.

        The outcomes that follow a removed step wait until no branch can move, because that step may only be postponed.
        A plain ``await`` ends first, so the following ``done()`` may have another result (model.md §14).
        """
        if {node[1] for node in nodes_of(self.body)} - {node[1] for node in nodes_of(body)}:
            for node in nodes_of(body):
                if node[0] == "background" and node[3][-1][0] == "plain":
                    self.sides.pop(node[1], None)
        self.body, self.has_new_code = body, True

    def start(self, scope, name, history, bars=()):
        """Judge the start of a step's function or of a child."""
        self.trace.append(f"call {name}")
        self.calls[name] += 1
        if name in self.returned:
            self.fault("twice", name)
        if name in self.barred:
            self.fault("undone", f"{name} after its compensation")
        self.barred.update(bars)
        decision, _, side = name.partition("=")
        if side and self.sides.setdefault(decision, side) != side:
            self.fault("undone", f"both sides of {decision}")
        if len(history) > len(self.histories.get(scope, [])):
            self.histories[scope] = history


class Run:
    """One run of the handler. Each kind of node has a method."""

    def __init__(self, observer):
        self.observer, self.is_async = observer, observer.program.is_async
        self.seen, self.emitted, self.branches, self.failures = {}, [], [], Counter()
        self.is_over = self.has_glitched = False
        self.is_resumed = observer.run_count > 0
        observer.run_count += 1
        observer.trace.append(f"\nrun {observer.run_count}:")

    async def main(self):
        try:
            await self.block("", self.observer.body)
        finally:
            self.has_glitched = True  # what the branches see from now on is not the handler's history
            for branch in self.branches:
                branch.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def call(self, method, *args, target=None, **options):
        result = getattr(target or current(), "a" * self.is_async + method)(*args, **options)
        return await result if self.is_async else result

    def branch(self, coroutine):
        self.branches.append(asyncio.ensure_future(coroutine))
        return self.branches[-1]

    async def observe(self, scope, name, call):
        try:
            result = await call
        except TimeoutError:
            return self.see(scope, name, "timeout")
        except FAILURES:
            self.see(scope, name, "failed")
            raise
        self.see(scope, name, "ok")
        return result

    def see(self, scope, name, outcome):
        observer = self.observer
        if self.is_over:
            return
        observer.trace.append(f"saw {name} {outcome}")
        observer.known |= {name} if outcome == "ok" else set()
        seen, history = self.seen.setdefault(scope, []), observer.histories.get(scope, [])
        seen.append((name, outcome))
        is_comparable = not (observer.has_new_code or self.has_glitched) and len(seen) <= len(history)
        if is_comparable and seen[-1] != history[len(seen) - 1]:
            observer.fault("history", f"{seen} after {history}")

    def history_of(self, scope):
        """Return the outcomes that later runs must see first, if a step starts now."""
        may_omit_outcomes = self.has_glitched and self.is_resumed
        return [] if may_omit_outcomes else list(self.seen.get(scope, []))

    def check_value(self, name, value):
        if value is not None and not self.is_over and self.observer.values.setdefault(name, value) != value:
            self.observer.fault("value", f"{name} is {value} after {self.observer.values[name]}")

    async def block(self, scope, nodes):
        for node in nodes:
            try:
                self.observer.reach(node)
            except Glitch:
                self.has_glitched = True
                raise
            await getattr(self, node[0])(scope, *node[1:])

    # ── calls ──

    async def checkpoint(self, scope, name, failure_count=0, seconds=0, tries=0, bars=(), inner=None, limit=None):
        observer, history = self.observer, self.history_of(scope)
        is_late = not observer.known.isdisjoint(observer.returned_after_request)

        async def function() -> Annotated[str, Encrypted]:
            observer.point()
            if is_late:
                observer.fault("late", name)
            if not self.is_over:
                observer.start(scope, name, history, bars)
                if tries and observer.failures[name] >= tries:
                    observer.fault("policy", name)
            if inner:
                self.seen[name] = []
                await self.block(name, inner)
            if seconds and self.is_async:
                await asyncio.sleep(seconds / max(1, observer.calls[name]) ** 2)
            elif limit:
                time.sleep(seconds / max(1, observer.calls[name]) ** 2)  # noqa: ASYNC251  # in a plain handler
                if current().cancelled:
                    return ""
            observer.point()
            if observer.calls[name] <= failure_count:
                observer.failures[name] += not self.is_over
                self.failures[name] += 1
                raise StepError(name)
            observer.returned |= set() if self.is_over else {name}
            observer.returned_after_request |= {name} if observer.is_cancel_requested else set()
            observer.point()
            return f"{SECRET}{name}-{observer.calls[name]}"

        def plain_function() -> Annotated[str, Encrypted]:
            return drive(function())

        retry = Retry(max_attempts=tries, base=2, jitter=False) if tries else None
        options = current().using(retry=retry, timeout=limit)
        return await self.call("checkpoint", name, function if self.is_async else plain_function, target=options)

    async def step(self, scope, name, *args, **options):
        self.check_value(name, await self.observe(scope, name, self.checkpoint(scope, name, *args, **options)))

    async def limited(self, scope, name, seconds):
        """Run a step with a timeout, and its fallback. A second call of the function would be in time."""
        value = await self.observe(scope, name, self.checkpoint(scope, name, 0, seconds, limit=0.2))
        if value is None and name in self.observer.returned and not self.is_over:
            self.observer.fault("early", f"{name} has returned and timed out")
        await self.step(scope, f"{name}={value is None}", bars=[name])

    async def first(self, scope, name, delays, seconds, has_child):
        names, children = [f"{name}-a", f"{name}-b"], []
        if has_child:
            message = self.observer.child_message(scope, f"{name}-c", self.history_of(scope), False)
            children.append(await self.observe(scope, f"spawn {name}", self.call("spawn", f"{name}-c", message)))
        for message_name, delay in zip(names, delays, strict=True):
            self.observer.mail.setdefault(message_name, (None, delay))
        wait = self.call("wait_first", name, messages=names, children=children, timeout=seconds)
        winner = await self.observe(scope, name, wait)
        if winner in names and winner != next((other for other in self.observer.sent if other in names), winner):
            self.observer.fault("value", f"{winner} has won, but was sent later")
        await self.step(scope, f"{name}={'child' if winner in children else winner}")
        for message_name in names:  # the losers stay available
            await self.observe(scope, message_name, self.call("receive", message_name))

    async def outer(self, scope, name, inner, tries):
        await self.step(scope, name, tries=tries, inner=inner)

    async def again(self, scope, name, failure_count):
        async def loop():
            for _ in range(2):
                with suppress(StepError):
                    return await self.checkpoint(scope, name, failure_count)
            return await self.checkpoint(scope, name, failure_count)

        await self.observe(scope, name, loop())

    async def sleep(self, scope, name, seconds):
        await self.observe(scope, name, self.call("sleep", name, seconds))

    async def receive(self, scope, name, seconds, delay, topic=None):
        self.observer.mail.setdefault(name, (topic, delay))
        value = await self.observe(scope, name, self.call("receive", name, seconds, topic=topic))
        self.check_value(name, value)
        if value is not None and list(self.observer.values.values()).count(value) > 1:
            self.observer.fault("value", f"{value} was read twice")

    async def topic(self, scope, name, seconds, delay):
        await self.receive(scope, name, seconds, delay, topic="inbox")

    async def cursor(self, scope, name):
        for row in range((await self.call("cursor", name, Position(0))).row, ROW_COUNT):
            self.observer.rows[name, row] += 1
            await self.call("advance", name, Position(row + 1))
        await self.call("advance", name, Position(ROW_COUNT))  # a later run does not move the cursor
        await self.emit(scope, name)

    async def child(self, scope, name, fails, child_count):
        history, children = self.history_of(scope), []
        for number in range(child_count):
            message = self.observer.child_message(scope, f"{name}-{number}", history, fails and not number)
            children.append(
                await self.observe(scope, f"spawn {name}-{number}", self.call("spawn", f"{name}-{number}", message))
            )
        await self.observe(scope, f"results {name}", self.call("results", children))

    async def transaction(self, scope, name, commits):
        await self.observer.book(self, name, commits)

    async def emit(self, scope, name):
        current().emit(Notice(name))
        self.emitted += [] if scope else [name]

    async def plain(self, scope, name, seconds):
        if self.is_async:
            await asyncio.sleep(seconds * [1, 0.5, 2][self.observer.run_count % 3])  # no two runs are alike

    # ── compensations ──

    async def undo(self, scope, name, errors):
        bars = [error.args[0] for error in errors if isinstance(error, StepError)]
        await self.step(scope, f"undo {name}", bars=bars)

    async def saga(self, scope, name, body, rest, ending):
        try:
            await self.block(scope, body)
        except FAILURES as error:
            await self.undo(scope, name, [error])
            await self.block(scope, rest)
            if ending == "raise":
                raise
            if ending == "new":
                raise StepError(f"after {name}") from error

    async def flag(self, scope, name, body, rest, ending):
        try:
            return await self.block(scope, body)
        except FAILURES as error:
            caught = error
        await self.undo(scope, name, [caught])
        await self.block(scope, rest)
        if ending != "go":
            raise StepError(f"after {name}")
        return None

    async def cleanup(self, scope, name, body, rest, ending):
        try:
            await self.block(scope, body)
        finally:
            if isinstance(error := sys.exc_info()[1], FAILURES) or error is None:
                await self.undo(scope, name, [error])

    # ── branches ──

    async def gather(self, scope, name, *blocks):
        await asyncio.gather(*(self.branch(self.block(scope, block)) for block in blocks))

    async def collect(self, scope, name, *blocks):
        branches = [self.branch(self.block(scope, block)) for block in blocks]
        errors = list(filter(None, await asyncio.gather(*branches, return_exceptions=True)))
        for error in errors:
            if not isinstance(error, FAILURES):
                raise error
        if errors:
            await self.undo(scope, name, errors)

    async def group(self, scope, name, *blocks):
        try:
            async with asyncio.TaskGroup() as group:
                for block in blocks:
                    group.create_task(self.block(scope, block))
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def throttle(self, scope, name, steps, size):
        """Run steps behind a semaphore. Each run starts them in another order, so they have no common history."""
        semaphore, began_at = asyncio.Semaphore(size), time.monotonic()

        async def run_step(node):
            async with semaphore:
                await self.step(node[1], *node[1:])

        await asyncio.gather(*map(run_step, Random(self.observer.run_count).sample(steps, len(steps))))
        if time.monotonic() - began_at > len(steps) * (1 + 3 * self.observer.write_time):
            self.observer.fault("slow", name)

    async def in_time(self, scope, name, body):
        value = await self.observe(scope, name, self.checkpoint(scope, name, inner=body, limit=2))
        if value is None and not self.observer.has_new_code:
            self.observer.fault("early", name)

    async def hang(self, scope, name):
        """Exceed the task's timeout once, and clean up after a cancellation."""
        try:
            await self.step(scope, name, seconds=0 if self.observer.calls[name] else 100)
        except asyncio.CancelledError:
            await self.step(scope, f"undo {name}")
            raise

    async def listen(self, scope, name):
        self.branch(self.call("receive", name))

    def raise_glitch(self, branches):
        """Raise the error outside a step with which a branch has ended. It is not stored, so it must decide nothing."""
        for branch in branches:
            if branch.done() and not branch.cancelled() and isinstance(branch.exception(), Glitch):
                raise branch.exception()

    async def background(self, scope, name, node, before, after, is_awaited):
        branch = self.branch(self.block(scope, [node]))
        await self.block(scope, before)
        self.raise_glitch([branch])
        await self.step(scope, f"{name}={branch.done()}")
        await self.block(scope, after)
        if is_awaited:
            await branch

    async def race(self, scope, name, first, second, awaits_loser):
        """Decide by ``as_completed``, which taskmq cannot detect. The order of the outcomes keeps the winner."""
        racers = [self.branch(self.block(scope, [node])) for node in (first, second)]
        with suppress(*FAILURES):
            await next(asyncio.as_completed(racers))
        self.raise_glitch(racers)
        await self.step(scope, f"{name}={racers[0].done()}")
        if awaits_loser:
            await asyncio.gather(*racers)

    async def timeout(self, scope, name, node):
        await self.limited(scope, node[1], node[3])

    async def time_limit(self, scope, name, body, seconds):
        value = await self.observe(scope, name, self.checkpoint(scope, name, inner=body, limit=seconds))
        await self.step(scope, f"{name}={value is None}", bars=[name, *(node[1] for node in nodes_of(body))])

    async def approval(self, scope, name):
        async def ask():
            await asyncio.sleep(0.2)
            await self.step(scope, f"ask {name}")
            self.observer.mail.setdefault(name, (None, 0))

        async def answer():
            await self.observe(scope, name, self.call("receive", name))

        await asyncio.gather(self.branch(ask()), self.branch(answer()))
