"""Measure PostgreSQL under conditions that loopback and data in memory hide: a network, a slow disk and a backup.

python -m bench.throughput.production [customers] [producers] [commits] [backup] [TASKS]

TASKS is the number of tasks that run during the backup. The other measurements scale with it.
"""

import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from multiprocessing.synchronize import Barrier, Event

import psycopg

from bench.support.bottlenecks import check_proxy, check_slots
from bench.support.common import Median, alternate, duration, fill, message, report, seconds
from bench.support.cpu import Load, Rate
from bench.support.stores import new_url, settle_down
from taskmq import App, Limit
from taskmq._model.message import Delivery, Message
from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.postgresql.old_snapshots import MIN_SECONDS
from taskmq.outcome import Ack
from tests.support.counting_proxy import CountingProxy

ROUNDS, PROCESSES, CUSTOMERS, TRANSACTIONS = 3, 4, 100, 12
ROUND_TRIPS = (0.001, 0.005)
SLOTS, HANDLER_TIME = 32, 0.005
SLOW_DISK = "-c commit_delay=20000 -c commit_siblings=0"
COLUMN = "PostgreSQL"
SHAPES: dict[str, Callable[[int], Message]] = {
    "plain tasks": lambda number: message(),
    "20 customers": lambda number: message(partition=str(number % 20)),
    "20 limit keys": lambda number: message(limit=Limit(f"key-{number % 20}", 1000)),
}

_processes = multiprocessing.get_context("spawn")


@contextmanager
def _running(target: Callable[[str, Barrier, Event], None], url: str, round_trip: float) -> Iterator[None]:
    """Run ``target`` in several processes that reach the store through a proxy. Enter when all are ready."""
    ready, stop = _processes.Barrier(PROCESSES + 1), _processes.Event()
    with closing(CountingProxy(url, round_trip, exact=False)) as proxy:
        children = [
            _processes.Process(target=target, args=(proxy.url, ready, stop), daemon=True) for _ in range(PROCESSES)
        ]
        for child in children:
            child.start()
        try:
            ready.wait(120)
            yield
        finally:
            stop.set()
            for child in children:
                child.join()


def _rate(store: Store, count: int) -> Rate:
    """Return by how many tasks a second the backlog changes, until it has changed by ``count`` or for two seconds."""
    time.sleep(0.3)
    first, load = store.stats(["q"])[0].ready, Load()
    change = elapsed = 0.0
    while change < count and elapsed < 2:
        time.sleep(0.05)
        change, elapsed = abs(store.stats(["q"])[0].ready - first), load.seconds
    check_proxy(load.own_cores)
    return Rate(change / elapsed, load.cores - load.own_cores)


def _work(url: str, ready: Barrier, stop: Event) -> None:
    with App(url) as app:
        app.task(name="h", queue="q")(lambda argument: time.sleep(HANDLER_TIME))
        ready.wait()
        with app.worker(concurrency=SLOTS):
            stop.wait()


def _produce(url: str, ready: Barrier, stop: Event) -> None:
    with App(url) as app:
        task, number = app.ref("h", queue="q"), 0
        task.enqueue()
        ready.wait()
        while not stop.is_set():
            number += 1
            task.using(ordered_by=number % CUSTOMERS).enqueue()


def customers(tasks: int) -> None:
    """Report the throughput of four workers on a queue with a partition for each customer."""

    def run(round_trip: float) -> float:
        with closing(open_store(url := new_url("postgresql"))) as store:
            fill(store, max(tasks, 10_000), lambda number: message(partition=str(number % CUSTOMERS)))
            settle_down("postgresql")
            with _running(_work, url, round_trip):
                rate = _rate(store, tasks // 2)
        check_slots(rate, HANDLER_TIME, PROCESSES * SLOTS)
        return rate

    for round_trip in ROUND_TRIPS:
        row = f"four workers and {CUSTOMERS} customers at {round_trip * 1000:g} ms"
        report(row, COLUMN, Median([run(round_trip)]))


def producers(tasks: int) -> None:
    """Report the rate at which four processes enqueue single tasks into ordered partitions."""

    def run(round_trip: float) -> float:
        with closing(open_store(url := new_url("postgresql"))) as store, _running(_produce, url, round_trip):
            return _rate(store, tasks // 5)

    for round_trip in ROUND_TRIPS:
        row = f"four producers of ordered tasks at {round_trip * 1000:g} ms, while no worker runs"
        report(row, COLUMN, Median([run(round_trip)]))


def commits(tasks: int) -> None:
    """Report how long concurrent commits take on a slow disk with a task each, relative to commits without."""
    with (
        App(url := new_url("postgresql")) as app,
        ThreadPoolExecutor(TRANSACTIONS) as threads,
        ExitStack() as stack,
    ):
        connections = [stack.enter_context(psycopg.connect(url, options=SLOW_DISK)) for _ in range(TRANSACTIONS)]
        connections[0].execute("CREATE TABLE IF NOT EXISTS bench_orders (id integer)")
        connections[0].commit()

        def commit_all(with_task: bool) -> float:
            for connection in connections:
                connection.execute("INSERT INTO bench_orders VALUES (1)")
                if with_task:
                    app.ref("h", connection=connection).enqueue()
            return seconds(lambda: list(threads.map(psycopg.Connection.commit, connections)))

        with_task, without = alternate([partial(commit_all, True), partial(commit_all, False)], 9)
    row = "twelve commits with a task each on a slow disk, relative to commits without"
    report(row, COLUMN, with_task, duration, with_task.over(without))


def settle_and_claim(store: Store, deliveries: list[Delivery], count: int) -> list[Delivery]:
    """Acknowledge these deliveries, and claim up to ``count`` tasks in the same call."""
    settle = Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])
    return store.settle_and_claim(settle, Claim(queues=["q"], limit=count, worker="w", runs=False))[1].deliveries


def run_tasks(store: Store, count: int, make: Callable[[int], Message]) -> float:
    """Enqueue and run tasks, and return the median seconds per task of settling and claiming eight."""
    fill(store, count, make)
    deliveries, durations = settle_and_claim(store, [], 8), []
    while deliveries:
        began = time.perf_counter()
        deliveries = settle_and_claim(store, deliveries, 8)
        durations.append((time.perf_counter() - began) / 8)
    return statistics.median(durations)


def backup(tasks: int) -> None:
    """Report the cost of a task while a transaction stays open, relative to the cost before it began."""
    for shape, make in SHAPES.items():
        with closing(open_store(url := new_url("postgresql"))) as store, psycopg.connect(url) as reader:
            before = Median([run_tasks(store, 500, make) for _ in range(ROUNDS)])
            reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
            reader.execute("SELECT 1")
            adapts_at = time.monotonic() + MIN_SECONDS + 1
            run_tasks(store, tasks, make)
            early = Median([run_tasks(store, 200, make) for _ in range(ROUNDS)])
            time.sleep(max(0.0, adapts_at - time.monotonic()))
            run_tasks(store, tasks // 10, make)
            late = Median([run_tasks(store, 200, make) for _ in range(ROUNDS)])
        for when, during in ((f"{tasks:,} tasks", early), (f"{MIN_SECONDS:g} s", late)):
            row = f"{shape}: a task after {when} of an open transaction, relative to none open"
            report(row, COLUMN, during, duration, during.over(before))


MEASUREMENTS = {measure.__name__: measure for measure in (customers, producers, commits, backup)}

if __name__ == "__main__":
    sizes = [int(word) for word in sys.argv[1:] if word.isdigit()]
    names = [word for word in sys.argv[1:] if not word.isdigit()]
    if unknown := [name for name in names if name not in MEASUREMENTS]:
        sys.exit(f"there is no measurement {', '.join(unknown)}; there are {', '.join(MEASUREMENTS)}")
    for name in names or MEASUREMENTS:
        MEASUREMENTS[name](sizes[0] if sizes else 20_000)
