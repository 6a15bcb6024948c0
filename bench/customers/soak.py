"""Serve ever new customers for a long time, and show whether anything keeps growing.

Each second, three new customers enqueue five tasks each, with keys, two orders and a limit. Two of them have the
queue's budget, a sliding window of two seconds, and then stay away. The third has a monthly plan and buys a credit.
The store must keep those until the customer is erased, which happens after a minute. The retention is ten seconds.

Prints the memory of the worker and the producer, and the store's connections, records and size after each tenth of
the time. The run fails if a task has not started, or if an erasure is incomplete.

python -m bench.customers.soak [postgresql] [redis] [SECONDS]
"""

import os
import sys
import threading
import time
from collections import Counter, deque

from bench.support.common import Median, memory, report
from bench.support.stores import NAMES, new_url, read_words, redis_of, server_of
from bench.support.worker_processes import Workers, own_memory
from bench.throughput.costs import store_size
from taskmq import App, Budget, Limit

CUSTOMERS_PER_SECOND, TASKS_PER_CUSTOMER = 3, 5
RETENTION, ERASE_AFTER, DRAIN_TIMEOUT = "10s", 60, 120
COST = 100
FREE_PLAN, PAID_PLAN = Budget(3 * COST, 2), Budget(3 * COST, "month")
"""Neither covers all tasks, so a customer waits for its window or spends its credit."""


def enqueue_for_customer(app: App, customer_number: int) -> None:
    """Enqueue a new customer's tasks. Their numbers are unique among all customers."""
    customer = f"customer-{customer_number}"
    task = app.ref("add_cost", queue="q", retention=RETENTION, partition=customer, limit=Limit("provider", cost=COST))
    for number in range(customer_number * TASKS_PER_CUSTOMER, (customer_number + 1) * TASKS_PER_CUSTOMER):
        task.using(key=f"request-{number}", ordered_by=f"{customer}-{number % 2}").enqueue(number, COST)


def count_connections(store: str) -> int:
    """Return the number of the server's clients."""
    if store == "redis":
        return int(redis_of().raw.info()["connected_clients"])
    return int(server_of(store).execute("SELECT count(*) FROM pg_stat_activity WHERE datname IS NOT NULL")[0][0])


def count_records(store: str) -> int:
    """Return the number of keys, or of the rows in all tables."""
    if store == "redis":
        return int(redis_of().raw.command("DBSIZE"))
    server = server_of(store)
    tables = server.execute("SELECT relid::regclass::text FROM pg_stat_user_tables")
    return sum(server.execute(f"SELECT count(*) FROM {table}")[0][0] for (table,) in tables)


def report_sizes(row: str, store: str, app: App, worker: Workers) -> None:
    """Report everything that must stay level."""
    report(row, "worker memory", Median([worker.memory()]), memory)
    report(row, "producer memory", Median([own_memory(os.getpid())]), memory)
    report(row, "connections", Median([count_connections(store)]), "{:.0f}".format)
    report(row, "rows or keys", Median([count_records(store)]), "{:,.0f}".format)
    report(row, "store", Median([store_size(store, app.config.url)]), memory)


def measure(store: str, seconds: int) -> None:
    """Enqueue at a steady rate while a worker runs."""
    with App(new_url(store)) as app:
        app.queue("q").configure(partition_budget=FREE_PLAN)
        app.limit("provider").configure(budget="1000000/m")
        start_counts = bytearray(seconds * CUSTOMERS_PER_SECOND * TASKS_PER_CUSTOMER)

        def count_starts() -> None:
            for _ in range(len(start_counts)):
                start_counts[worker.note().number] += 1

        with Workers(app) as worker:
            reader = threading.Thread(target=count_starts, daemon=True)
            reader.start()
            began, buyers = time.monotonic(), deque[str]()
            for second in range(seconds):
                for number in range(second * CUSTOMERS_PER_SECOND, (second + 1) * CUSTOMERS_PER_SECOND):
                    enqueue_for_customer(app, number)
                buyers.append(f"customer-{second * CUSTOMERS_PER_SECOND}")
                buyer = app.customer(buyers[-1], queue="q")
                buyer.configure(budget=PAID_PLAN)
                buyer.add_credit(10 * COST, key=f"payment-{second}")
                if len(buyers) > ERASE_AFTER:
                    erasure = app.customer(buyers.popleft()).erase()
                    assert not erasure.remaining, erasure.remaining
                if (second + 1) % max(1, seconds // 10) == 0:
                    report_sizes(f"{NAMES[store]}, {(time.monotonic() - began) / 60:.1f} min", store, app, worker)
                time.sleep(max(0.0, began + second + 1 - time.monotonic()))
            reader.join(DRAIN_TIMEOUT)
    if set(start_counts) != {1}:
        sys.exit(f"not every task has started once; tasks by their number of starts: {dict(Counter(start_counts))}")


if __name__ == "__main__":
    stores, size = read_words(sys.argv[1:], 1800, ("postgresql", "redis"))
    for name in stores:
        measure(name, size)
