"""Measure the ceiling of one queue on PostgreSQL: the rate of six claimers, which keep its lock busy.

python -m bench.throughput.queue_lock [BACKLOG]
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product

from bench.support.bottlenecks import MAX_PROXY_SHARE
from bench.support.common import Median, fill, report
from bench.support.cpu import Load, Rate
from bench.support.stores import new_url
from bench.throughput.production import ROUND_TRIPS, ROUNDS, SHAPES, settle_and_claim
from taskmq._model.message import Message
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from tests.support.counting_proxy import CountingProxy

CLAIMERS, CLAIM_SIZES = 6, (1, 8, 32)
ROUND_TIME = 0.6


def run_claimer(store: Store, size: int) -> tuple[float, float]:
    """Return the tasks per second that one claimer gets, and the share of a core that it uses."""
    deliveries, count, began = settle_and_claim(store, [], size), 0, time.monotonic()
    cpu_time = time.thread_time()
    while deliveries and time.monotonic() - began < ROUND_TIME:
        deliveries = settle_and_claim(store, deliveries, size)
        count += len(deliveries)
    seconds, cpu_time = time.monotonic() - began, time.thread_time() - cpu_time
    settle_and_claim(store, deliveries, 1)
    return count / seconds, cpu_time / seconds


def measure(row: str, make: Callable[[int], Message], round_trip: float, backlog: int) -> None:
    """Report the rate of all claimers together, for each size of a claim."""
    with ExitStack() as stack:
        producer = stack.enter_context(closing(open_store(url := new_url("postgresql"))))
        proxy = stack.enter_context(closing(CountingProxy(url, round_trip, exact=False)))
        stores = [stack.enter_context(closing(open_store(proxy.url))) for _ in range(CLAIMERS)]
        threads = stack.enter_context(ThreadPoolExecutor(CLAIMERS))
        for size in CLAIM_SIZES:
            rates, own_shares = [], []
            for _ in range(ROUNDS):
                fill(producer, backlog - sum(queue.ready for queue in producer.stats(["q"])), make)
                load = Load()
                rate, cores = map(sum, zip(*threads.map(run_claimer, stores, [size] * CLAIMERS), strict=True))
                rates.append(Rate(rate, cores + load.cores - load.own_cores))
                own_shares.append(load.own_cores)
            remark = "lower bound" if Median(own_shares) >= MAX_PROXY_SHARE else ""
            report(row, f"{size} in a claim", Median(rates), remark=remark)


if __name__ == "__main__":
    backlog = int(sys.argv[1]) if sys.argv[1:] else 20_000
    for (shape, make), round_trip in product(SHAPES.items(), ROUND_TRIPS):
        measure(f"{shape} at {round_trip * 1000:g} ms", make, round_trip, backlog)
