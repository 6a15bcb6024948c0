"""Measure a claim of ten from 2,000 queues, relative to one from ten queues, for several kinds of content.

python -m bench.crowds [STORE…] [QUEUES]
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from msgspec.structs import replace

from bench.common import CLAIMS, alternate, claim, claims, duration, fill, message, report
from bench.stores import NAMES, each_store, new_url, settle_down
from taskmq.message import Message
from taskmq.queue import QueueConfig
from taskmq.transport.base import Store
from taskmq.transport.registry import open_store

FEW, ROUNDS, BATCH, RUNNING = 10, 5, 10, 50


@dataclass(frozen=True)
class Shape:
    """The worker subscribes to every ``own``-th queue. Every ``busy``-th of these, and at least ten, have work."""

    task: Callable[[str, random.Random], Message] = lambda queue, _: message(queue)
    own: int = 1
    busy: int = 1
    weights: int = 1


SHAPES = {
    "plain tasks": Shape(),
    "weights 1 to 5": Shape(weights=5),
    "partitions": Shape(lambda queue, dice: message(queue, f"!{dice.randrange(50)}")),
    "a third due later": Shape(lambda queue, dice: message(queue, delay=dice.choice([None, None, 3600]))),
    "priorities 0 to 9": Shape(lambda queue, dice: replace(message(queue), priority=dice.randrange(10))),
    "every second queue idle": Shape(busy=2),
    "scattered among four times as many": Shape(own=5),
    "scattered, and all but ten idle": Shape(own=5, busy=200),
}


def _open(store: str) -> Store:
    return open_store(new_url(store) + ("?synchronous=off" if store == "sqlite" else ""))


def prepare(store: Store, shape: Shape, queues: int) -> list[str]:
    """Fill the store, run some tasks, and return the worker's queues."""
    dice, names = random.Random(1), [f"q{number:05}" for number in range(queues * shape.own)]
    own = names[:: shape.own]
    busy = own[:: min(shape.busy, queues // FEW)]
    store.configure_queues({name: QueueConfig(weight=dice.randint(1, shape.weights)) for name in names})
    first = {name: message(name) for name in names}
    fill(store, len(names), lambda i: first[names[i]])
    store.cancel([first[name].id for name in own])
    tasks_per_queue = max(8, 2 * ROUNDS * CLAIMS * BATCH // len(busy))
    fill(store, tasks_per_queue * len(busy), lambda i: shape.task(busy[i // tasks_per_queue], dice))
    claim(store, RUNNING, *own)
    return own


def _compare(store: str, shape_name: str, queues: int) -> None:
    with closing(_open(store)) as small, closing(_open(store)) as large:
        many, few = prepare(large, SHAPES[shape_name], queues), prepare(small, SHAPES[shape_name], FEW)
        settle_down(store)
        base, full = alternate([lambda: claims(small, BATCH, *few), lambda: claims(large, BATCH, *many)], ROUNDS)
    report(f"{shape_name}, relative to ten queues", NAMES[store], full, duration, full.over(base))


def measure(store: str, queues: int) -> None:
    """Measure each shape in separate stores."""
    for shape_name in SHAPES:
        _compare(store, shape_name, queues)


if __name__ == "__main__":
    each_store(measure, 2000)
