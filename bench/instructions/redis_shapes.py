"""Count the instructions that tasks of several shapes cost a Redis server, for fixed sequences of calls.

* ``plain`` has no partitions, ``groups`` an order for each task, and ``parallel`` only customers.
* ``plan`` has customers with orders of three tasks, in a queue with ``partition_max_running``. ``time`` adds
  ``share="time"``, and ``limit`` has a ``Limit`` for each customer instead of the plan.
* ``deep`` claims from customers with long backlogs, and ``handlers`` spreads a customer's tasks over 20 handlers.

Lua's garbage collector varies the counts by about 2%, and on a busy machine the server's periodic work adds a few.

    python -m bench.instructions.redis_shapes [--evalsha] [SHAPE …]

The command fails if a count exceeds its budget. ``--evalsha`` forbids functions, as in Redis 6.2, and has no budgets.
"""

import argparse
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import redis

from bench.support.callgrind import callgrind
from taskmq import App, Limit, QueueConfig
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Wait
from taskmq.options import PublishOptions
from taskmq.outcome import Ack

TASKS, RUNNING, CUSTOMERS = 576, 150, 64
"""The number of tasks in a phase, of those that keep running meanwhile as in a fleet, and of the other customers."""
BACKLOG, BATCH = 192, 16
HOUR = 3_600_000_000
SINGLE_CALLS, BATCHES = "single calls, no backlog", f"batches of {BATCH}"
BUDGETS = {
    ("plain", SINGLE_CALLS): 550,
    ("plain", BATCHES): 167,
    ("groups", SINGLE_CALLS): 1000,
    ("groups", BATCHES): 387,
    ("parallel", SINGLE_CALLS): 600,
    ("parallel", BATCHES): 389,
    ("plan", SINGLE_CALLS): 950,
    ("plan", BATCHES): 460,
    ("time", SINGLE_CALLS): 1270,
    ("time", BATCHES): 710,
    ("limit", SINGLE_CALLS): 1100,
    ("limit", BATCHES): 560,
    ("deep", "64 per call"): 230,
    ("handlers", SINGLE_CALLS): 2350,
}
"""Thousands of instructions per task on Redis 7.0, by shape and phase."""
QUEUE_CONFIGS = {
    "plan": QueueConfig(partition_max_running=5),
    "time": QueueConfig(partition_max_running=5, share="time"),
}

Phases = Iterator[tuple[str, int, Callable[[], object]]]
"""The name of each phase, its number of tasks or calls, and the function to measure. Other code is not measured."""


def build_claim(room: int) -> Claim:
    """Return a claim as a worker sends it."""
    return Claim(queues=["default"], limit=room, worker="host:1234:abcdef", lease=HOUR, runs=False)


def drain(app: App, room: int, task_count: int) -> None:
    """Claim and settle as a worker does, until a claim is empty."""
    deliveries = app.store.claim(build_claim(room)).deliveries
    while deliveries:
        task_count -= len(deliveries)
        items = [Settlement(task, Ack(), 1000, ran_for=900 if task.partition else None) for task in deliveries]
        deliveries = app.store.settle_and_claim(Settle(items=items), build_claim(room))[1].deliveries
    assert task_count == 0


def enqueue(app: App, messages: Iterator[Message], count: int, batch_size: int = 1) -> None:
    """Enqueue the next messages."""
    for _ in range(count // batch_size):
        app.store.enqueue(Enqueue(messages=list(itertools.islice(messages, batch_size))))


def run_without_backlog(app: App, messages: Iterator[Message], order_size: int, task_count: int) -> None:
    """Enqueue and finish one order after another."""
    for _ in range(task_count // order_size):
        enqueue(app, messages, order_size)
        drain(app, 8, order_size)


def run_with_backlog(app: App, messages: Iterator[Message], batch_size: int, task_count: int) -> None:
    """Enqueue and finish one backlog after another, with this many tasks in each call."""
    for _ in range(task_count // BACKLOG):
        enqueue(app, messages, BACKLOG, batch_size)
        drain(app, batch_size, BACKLOG)


def generate_messages(app: App, shape: str, order_size: int) -> Iterator[Message]:
    """Yield the messages of a shape endlessly. The first ``RUNNING`` orders have their own customers."""
    task = app.ref("ship")
    for number in itertools.count():
        customer, order = str(number if number < RUNNING else RUNNING + number % CUSTOMERS), f"order-{number}"
        options: PublishOptions = {}
        if shape not in ("plain", "groups"):
            options["partition"] = customer
        if shape not in ("plain", "parallel"):
            options["ordered_by"] = order
        if shape == "limit":
            options["limit"] = Limit(f"customer:{customer}", 2)
        yield from (task.using(**options).message(order, step) for step in range(order_size))


def fleet_phases(shape: str, order_size: int, app: App) -> Phases:
    """Yield the phases of a fleet. Each task is counted from its enqueue to its settle."""
    app.store.configure_queues({"default": QUEUE_CONFIGS.get(shape, QueueConfig())})
    messages = generate_messages(app, shape, order_size)
    enqueue(app, messages, RUNNING * order_size, 50)
    app.store.claim(build_claim(RUNNING * order_size))
    run_with_backlog(app, messages, BATCH, BACKLOG)  # Redis encodes the set of finished tasks differently while small
    yield SINGLE_CALLS, TASKS, partial(run_without_backlog, app, messages, order_size, TASKS)
    yield "single calls, backlog", BACKLOG, partial(run_with_backlog, app, messages, 1, BACKLOG)
    yield BATCHES, 2 * TASKS, partial(run_with_backlog, app, messages, BATCH, 2 * TASKS)
    yield "an empty claim", BACKLOG, lambda: [app.store.claim(build_claim(8)) for _ in range(BACKLOG)]
    yield "a poll", BACKLOG, lambda: [app.store.wait(Wait(queues=["default"], timeout=0)) for _ in range(BACKLOG)]


def deep_phases(app: App) -> Phases:
    """Yield claims that each serve 64 customers with 48 waiting tasks."""
    for customer in range(64):
        task = app.ref("ship", partition=str(customer), limit=Limit(f"customer:{customer}", 5))
        app.enqueue_many([task.message("order", step) for step in range(48)])
    yield "64 per call", 3 * 64, lambda: [app.store.claim(build_claim(64)) for _ in range(3)]


def handler_phases(app: App) -> Phases:
    """Yield the tasks of one customer, which belong to 20 handlers."""
    tasks = [app.ref(f"handler{number}", partition="7", limit=Limit("customer:7", 2)) for number in range(20)]
    messages = (task.message() for task in itertools.cycle(tasks))
    run_without_backlog(app, messages, 20, 20)
    yield SINGLE_CALLS, 40, partial(run_without_backlog, app, messages, 1, 40)


SHAPES: dict[str, Callable[[App], Phases]] = {
    **{shape: partial(fleet_phases, shape, 1) for shape in ("plain", "groups")},
    **{shape: partial(fleet_phases, shape, 3) for shape in ("parallel", "plan", "time", "limit")},
    "deep": deep_phases,
    "handlers": handler_phases,
}


def measure(shape: str, *, forbids_functions: bool) -> bool:
    """Print the counts of a shape on a new server, and return whether they are within their budgets."""
    is_within_budgets = True
    with callgrind() as counter, ExitStack() as stack:
        server = counter.redis()
        stack.callback(server.stop)
        if forbids_functions:
            with redis.Redis(unix_socket_path=server.socket) as client:
                client.execute_command("ACL", "SETUSER", "default", "-function", "-fcall")
        app = stack.enter_context(App(server.url(socket_timeout="120")))
        meter = counter.meter(server.pid)
        for phase, count, run_phase in SHAPES[shape](app):
            meter()
            run_phase()
            thousands, budget = meter() / count / 1000, None if forbids_functions else BUDGETS.get((shape, phase))
            print(f"{shape:<10} {phase:<24} {thousands:6.0f} k" + (f"  budget {budget}" if budget else ""), flush=True)
            is_within_budgets &= budget is None or thousands <= budget
    return is_within_budgets


def main() -> None:
    """Measure the named shapes, or all."""
    parser = argparse.ArgumentParser(description="What tasks of several shapes cost a Redis server.")
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"of {', '.join(SHAPES)}; all if none is named")
    parser.add_argument("--evalsha", action="store_true", help="forbid functions, as in Redis 6.2")
    arguments = parser.parse_args()
    shapes = arguments.shapes or list(SHAPES)
    if unknown := set(shapes) - set(SHAPES):
        parser.error(f"unknown shape {', '.join(sorted(unknown))}: there are {', '.join(SHAPES)}")
    if costly_shapes := [shape for shape in shapes if not measure(shape, forbids_functions=arguments.evalsha)]:
        sys.exit(f"over budget: {', '.join(costly_shapes)}")


if __name__ == "__main__":
    main()
