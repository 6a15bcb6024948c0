"""Count the instructions that tasks of several shapes cost a Redis server, for fixed sequences of calls.

With ``groups``, each task has its own order. With ``customers``, each has a customer, a limit and an order of three
tasks. ``deep`` claims from customers with long backlogs, and ``handlers`` spreads a customer's tasks over 20 handlers.
Lua's garbage collector varies the counts by a few percent, and on a busy machine the server's periodic work adds a few.

    python -m bench.instructions.redis_shapes [SHAPE …]

The command fails if a count exceeds its budget.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

from bench.support.callgrind import callgrind
from taskmq import App, Limit
from taskmq.message import Message
from taskmq.outcome import Ack
from taskmq.transport.base import Publish, Reserve, Settle, Settlement, Wait

TASKS, RUNNING = 192, 150
"""The number of tasks in a phase, and of those that keep running meanwhile, as in a fleet."""
HOUR = 3_600_000_000
BUDGETS = {
    ("customers", "without a backlog"): 2650,
    ("customers", "backlog, 16 per call"): 1230,
    ("deep", "64 per call"): 600,
    ("handlers", "without a backlog"): 3450,
}
"""Thousands of instructions per task on Redis 7.0, by shape and phase."""

Phases = Iterator[tuple[str, int, Callable[[], object]]]
"""The name of each phase, its number of tasks or calls, and the function to measure. Other code is not measured."""


def build_claim(room: int) -> Reserve:
    """Return a claim as a worker sends it."""
    return Reserve(queues=["default"], limit=room, worker="host:1234:abcdef", lease=HOUR, runs=False)


def drain(app: App, room: int, task_count: int) -> None:
    """Claim and settle as a worker does, until a claim is empty."""
    deliveries = app.store.reserve(build_claim(room)).deliveries
    while deliveries:
        task_count -= len(deliveries)
        items = [Settlement(task, Ack(), 1000, ran_for=900 if task.partition else None) for task in deliveries]
        deliveries = app.store.settle_and_reserve(Settle(items=items), build_claim(room))[1].deliveries
    assert task_count == 0


def enqueue(app: App, messages: Iterator[Message], count: int) -> None:
    """Enqueue the next messages, one in each call."""
    for message in itertools.islice(messages, count):
        app.store.publish(Publish(messages=[message]))


def run_without_backlog(app: App, messages: Iterator[Message], order_size: int, task_count: int) -> None:
    """Enqueue and finish one order after another."""
    for _ in range(task_count // order_size):
        enqueue(app, messages, order_size)
        drain(app, 8, order_size)


def generate_messages(app: App, shape: str, order_size: int) -> Iterator[Message]:
    """Yield the messages of a shape endlessly."""
    for number in itertools.count():
        task, customer, order = app.ref("ship"), str(number % 1000), f"order-{number}"
        if shape == "groups":
            task = task.using(ordered_by=order)
        elif shape == "customers":
            task = task.using(partition=customer, ordered_by=order, limit=Limit(f"customer:{customer}", 2))
        yield from (task.message(order, step) for step in range(order_size))


def fleet_phases(shape: str, order_size: int, app: App) -> Phases:
    """Yield the phases for a shape of ``bench.fleet``."""
    messages = generate_messages(app, shape, order_size)
    enqueue(app, messages, RUNNING * order_size)
    app.store.reserve(build_claim(RUNNING))
    yield "enqueue", TASKS, partial(enqueue, app, messages, TASKS)
    drain(app, 64, TASKS)  # Redis encodes the set of finished tasks differently while it is small
    for room in (1, 16):
        enqueue(app, messages, TASKS)
        yield f"backlog, {room} per call", TASKS, partial(drain, app, room, TASKS)
    yield "without a backlog", TASKS, partial(run_without_backlog, app, messages, order_size, TASKS)
    yield "an empty claim", TASKS, lambda: [app.store.reserve(build_claim(8)) for _ in range(TASKS)]
    yield "a poll", TASKS, lambda: [app.store.wait(Wait(queues=["default"], timeout=0)) for _ in range(TASKS)]


def deep_phases(app: App) -> Phases:
    """Yield claims that each serve 64 customers with 48 waiting tasks."""
    for customer in range(64):
        task = app.ref("ship", partition=str(customer), limit=Limit(f"customer:{customer}", 5))
        app.enqueue_many([task.message("order", step) for step in range(48)])
    yield "64 per call", 3 * 64, lambda: [app.store.reserve(build_claim(64)) for _ in range(3)]


def handler_phases(app: App) -> Phases:
    """Yield the tasks of one customer, which belong to 20 handlers."""
    tasks = [app.ref(f"handler{number}", partition="7", limit=Limit("customer:7", 2)) for number in range(20)]
    messages = (task.message() for task in itertools.cycle(tasks))
    run_without_backlog(app, messages, 20, 20)
    yield "without a backlog", 40, partial(run_without_backlog, app, messages, 1, 40)


SHAPES: dict[str, Callable[[App], Phases]] = {
    "plain": partial(fleet_phases, "plain", 1),
    "groups": partial(fleet_phases, "groups", 1),
    "customers": partial(fleet_phases, "customers", 3),
    "deep": deep_phases,
    "handlers": handler_phases,
}


def measure(shape: str) -> bool:
    """Print the counts of a shape on a new server, and return whether they are within their budgets."""
    is_within_budgets = True
    with callgrind() as counter, ExitStack() as stack:
        server = counter.redis()
        stack.callback(server.stop)
        app = stack.enter_context(App(server.url(socket_timeout="120"), defaults="1.3"))
        meter = counter.meter(server.pid)
        for phase, count, run_phase in SHAPES[shape](app):
            meter()
            run_phase()
            thousands, budget = meter() / count / 1000, BUDGETS.get((shape, phase))
            print(f"{shape:<10} {phase:<22} {thousands:6.0f} k" + (f"  budget {budget}" if budget else ""), flush=True)
            is_within_budgets &= budget is None or thousands <= budget
    return is_within_budgets


def main() -> None:
    """Measure the named shapes, or all."""
    parser = argparse.ArgumentParser(description="What tasks of several shapes cost a Redis server.")
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"of {', '.join(SHAPES)}; all if none is named")
    shapes = parser.parse_args().shapes or list(SHAPES)
    if unknown := set(shapes) - set(SHAPES):
        parser.error(f"unknown shape {', '.join(sorted(unknown))}: there are {', '.join(SHAPES)}")
    if costly_shapes := [shape for shape in shapes if not measure(shape)]:
        sys.exit(f"over budget: {', '.join(costly_shapes)}")


if __name__ == "__main__":
    main()
