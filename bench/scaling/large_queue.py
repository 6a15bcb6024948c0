"""Measure a cycle of enqueueing, claiming and settling ten tasks, in a full store and in a nearly empty one.

A third of the tasks are ready, a third are in ordered partitions of one task each, and a third are due in ten years.
Also compare claims from 100 queues, of which ten have work, with claims from those ten.

python -m bench.scaling.large_queue [STORE…] [TASKS]
"""

import statistics

from bench.support.common import (
    CLAIMS,
    acknowledge,
    alternate,
    claim,
    claims,
    duration,
    fill,
    message,
    report,
    seconds,
)
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq._model.message import Message
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store

FEW, BATCH = 1000, 10
ROUNDS = 7
YEARS = 10 * 365 * 24 * 3600.0
QUEUES = [f"q{i}" for i in range(100)]
BUSY = QUEUES[::10]


def measure(store: str, tasks: int) -> None:
    """Report both comparisons."""
    few, many = (_filled(store, count) for count in (FEW, tasks))
    base, full = alternate([lambda: _cycle(few), lambda: _cycle(many)], ROUNDS)
    report("a cycle in a full store, relative to a nearly empty one", NAMES[store], full, duration, full.over(base))
    fill(few, 4 * ROUNDS * CLAIMS * BATCH, lambda i: message(BUSY[i % len(BUSY)]))
    base, all_of_them = alternate([lambda: claims(few, BATCH, *BUSY), lambda: claims(few, BATCH, *QUEUES)], ROUNDS)
    report(
        "a claim of ten from 100 queues, relative to 10 queues",
        NAMES[store],
        all_of_them,
        duration,
        all_of_them.over(base),
    )


def _mixed(i: int) -> Message:
    if i % 3 == 2:
        return message(delay=YEARS + i)
    return message(partition=f"!{i}" if i % 3 else None)


def _filled(store: str, count: int) -> Store:
    opened = open_store(new_url(store))
    fill(opened, count, _mixed)
    settle_down(store)
    return opened


def _cycle(store: Store) -> float:
    """Return the seconds of enqueueing, claiming and settling ten tasks."""

    def cycle() -> None:
        fill(store, BATCH, lambda i: message())
        acknowledge(store, claim(store, BATCH))

    return statistics.median(seconds(cycle) for _ in range(CLAIMS))


if __name__ == "__main__":
    each_store(measure, 1_000_000)
