"""Measure the ceiling of one queue on PostgreSQL: the rate of six claimers, which keep its lock busy.

python -m bench.throughput.queue_lock [BACKLOG]
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product

from bench.support.common import Median, fill, report
from bench.support.stores import new_url
from bench.throughput.production import ROUND_TRIPS, ROUNDS, SHAPES, settle_and_claim
from taskmq._model.message import Message
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from tests.support.counting_proxy import CountingProxy

CLAIMERS, CLAIM_SIZES = 6, (1, 8, 32)


def claim_for_a_second(store: Store, size: int) -> float:
    """Return the tasks per second that one claimer gets."""
    deliveries, count, began = settle_and_claim(store, [], size), 0, time.monotonic()
    while deliveries and time.monotonic() - began < 1:
        deliveries = settle_and_claim(store, deliveries, size)
        count += len(deliveries)
    rate = count / (time.monotonic() - began)
    settle_and_claim(store, deliveries, 1)
    return rate


def measure(row: str, make: Callable[[int], Message], round_trip: float, backlog: int) -> None:
    """Report the rate of all claimers together, for each size of a claim."""
    with ExitStack() as stack:
        producer = stack.enter_context(closing(open_store(url := new_url("postgresql"))))
        proxy = stack.enter_context(closing(CountingProxy(url, round_trip, exact=False)))
        stores = [stack.enter_context(closing(open_store(proxy.url))) for _ in range(CLAIMERS)]
        threads = stack.enter_context(ThreadPoolExecutor(CLAIMERS))
        for size in CLAIM_SIZES:
            rates = []
            for _ in range(ROUNDS):
                fill(producer, backlog - sum(queue.ready for queue in producer.stats(["q"])), make)
                rates.append(sum(threads.map(claim_for_a_second, stores, [size] * CLAIMERS)))
            report(row, f"{size} in a claim", Median(rates))


if __name__ == "__main__":
    backlog = int(sys.argv[1]) if sys.argv[1:] else 20_000
    for (shape, make), round_trip in product(SHAPES.items(), ROUND_TRIPS):
        measure(f"{shape} at {round_trip * 1000:g} ms", make, round_trip, backlog)
