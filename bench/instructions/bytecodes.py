"""Count the Python bytecodes that one enqueue on Redis costs its producer.

``using`` passes the customer and the order to ``task.using``, and ``functions`` computes both with functions on the
decorator. The counts depend on the version of Python, and not on the load.

    python -m bench.instructions.bytecodes [--top N] [SHAPE …]

The command fails if a count exceeds its budget.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from taskmq import App
from tests.support.servers import RedisServer

TASKS = 300
BUDGETS = {"plain": 1150, "using": 2000, "functions": 2300}
"""Bytecodes per enqueue on Python 3.15."""


def build_enqueue(app: App, shape: str) -> Callable[[str, str], object]:
    """Return a function that enqueues a task of a customer's order."""

    def ship(customer: str, order: str) -> None:
        pass

    if shape == "functions":
        return app.task(name=shape, partition=lambda customer, **_: customer, ordered_by=lambda order, **_: order)(
            ship
        ).enqueue
    task = app.task(name=shape)(ship)
    if shape == "plain":
        return task.enqueue
    return lambda customer, order: task.using(partition=customer, ordered_by=order).enqueue(customer, order)


def count_bytecodes(enqueue: Callable[[str, str], object]) -> Counter[CodeType]:
    """Return the bytecodes that each function runs in ``TASKS`` enqueues."""
    counts: Counter[CodeType] = Counter()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        counts[frame.f_code] += event == "opcode"
        return trace

    calls = [(str(number // 3 % 64), f"order-{number // 3}") for number in range(TASKS)]
    for _ in range(3):  # connect, and fill the caches
        enqueue("first", "first")
    sys.settrace(trace)
    try:
        for customer, order in calls:
            enqueue(customer, order)
    finally:
        sys.settrace(None)
    return counts


def main() -> None:
    """Measure the named shapes, or all."""
    parser = argparse.ArgumentParser(description="What an enqueue on Redis costs its producer.")
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"of {', '.join(BUDGETS)}; all if none is named")
    parser.add_argument("--top", type=int, default=0, metavar="N", help="also show the N costliest functions")
    arguments = parser.parse_args()
    if unknown := set(arguments.shapes) - set(BUDGETS):
        parser.error(f"unknown shape {', '.join(sorted(unknown))}: there are {', '.join(BUDGETS)}")
    server, costly_shapes = RedisServer(), []
    try:
        with App(server.url()) as app:
            for shape in arguments.shapes or BUDGETS:
                counts = count_bytecodes(build_enqueue(app, shape))
                print(f"{shape:<10} {counts.total() / TASKS:6.0f} bytecodes  budget {BUDGETS[shape]}")
                for code, count in counts.most_common(arguments.top):
                    print(f"{count / TASKS:17.0f} {Path(code.co_filename).name} {code.co_qualname}")
                if counts.total() / TASKS > BUDGETS[shape]:
                    costly_shapes.append(shape)
    finally:
        server.stop()
    if costly_shapes:
        sys.exit(f"over budget: {', '.join(costly_shapes)}")


if __name__ == "__main__":
    main()
