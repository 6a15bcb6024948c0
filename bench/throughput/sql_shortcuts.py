"""Measure what each speed-only mechanism of the SQL stores saves, by switching it off in the workload that it is for.

python -m bench.throughput.sql_shortcuts [fast-path] [bookmarks] [prefetching] [shared-calls]

For PostgreSQL's fast path and bookmarks, a figure is a task's CPU time in client and server. Prefetching and shared
calls save round trips under the queue's lock, so their figure is the queue's elapsed time for a task across a network.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from math import inf
from unittest.mock import patch

import psycopg

from bench.fleet.__main__ import FOLDER, taskmq_program
from bench.fleet.network import Network
from bench.fleet.runs import Fleet, run_fleet
from bench.support.bottlenecks import check_proxy, check_slots
from bench.support.common import alternate, duration, fill, message, report
from bench.support.cpu import Load
from bench.support.stores import SQL, STORES, new_url, server_pid
from bench.throughput.production import CUSTOMERS, ROUNDS, run_tasks, settle_and_claim
from taskmq import App, Limit
from taskmq._model.message import Message
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.mysql.session import MysqlSession
from taskmq._stores.sql.operations.fast_path import FastPath
from taskmq._stores.sql.postgresql import old_snapshots
from taskmq._stores.sql.postgresql.prefetch import Prefetch
from taskmq._stores.sql.postgresql.session import PgSession
from taskmq._stores.sql.store import SqlStore

MEASURED_TASKS, TASKS_BEHIND_SNAPSHOT = 200, 20_000
ROUND_TRIP = 0.005
FLEET = Fleet(
    workers=32, slots=4, producers=0, backlog=8000, round_trip=ROUND_TRIP, warm_up_time=1.0, max_handler_time=0.005
)
FLEET_TIME = 2.0


def cpu_time_of_task(store: Store, claim_size: int) -> float:
    """Return the CPU seconds of settling and claiming one plain task."""
    fill(store, MEASURED_TASKS, lambda _: message())
    load = Load()
    deliveries = settle_and_claim(store, [], claim_size)
    while deliveries:
        deliveries = settle_and_claim(store, deliveries, claim_size)
    return load.rate_of(MEASURED_TASKS).cpu_time


def compare(row: str, engine: str, with_shortcut: Callable[[], float], without: Callable[[], float]) -> None:
    """Report the cost with a shortcut, relative to the cost without it."""
    on, off = alternate([with_shortcut, without], ROUNDS)
    report(f"{row}, relative to without", STORES[engine], on, duration, on.over(off))


def measure_fast_path() -> None:
    """Compare the fast path with the general path."""
    with closing(open_store(new_url("postgresql"))) as store:

        def on_general_path(claim_size: int) -> float:
            with patch.object(FastPath, "prepare", return_value=None):
                return cpu_time_of_task(store, claim_size)

        for size in (1, 8):
            row = f"a task in claims of {size} with the fast path"
            compare(row, "postgresql", partial(cpu_time_of_task, store, size), partial(on_general_path, size))


def measure_bookmarks() -> None:
    """Compare a store that treats a snapshot as old with one that never does."""
    url = new_url("postgresql")
    with ExitStack() as stack:
        adapting_store, unadapted_store = (stack.enter_context(closing(open_store(url))) for _ in range(2))
        stack.enter_context(patch.multiple(old_snapshots, MIN_SECONDS=0, CHECK_INTERVAL=0))
        reader = stack.enter_context(psycopg.connect(url))
        reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        reader.execute("SELECT 1")
        run_tasks(adapting_store, TASKS_BEHIND_SNAPSHOT, lambda _: message())

        def without_bookmarks() -> float:
            with patch.object(old_snapshots, "MIN_AGE", inf):
                return cpu_time_of_task(unadapted_store, 8)

        row = f"a task after {TASKS_BEHIND_SNAPSHOT:,} tasks of an open transaction with bookmarks"
        compare(row, "postgresql", partial(cpu_time_of_task, adapting_store, 8), without_bookmarks)


def without_prefetching(measure: Callable[[], float]) -> float:
    """Measure while a session reads each row only when it is needed."""
    with (
        patch.object(Prefetch, "ask_with_lock"),
        patch.object(PgSession, "_prefetch_limits"),
        patch.object(MysqlSession, "_prefetch_claim"),
    ):
        return measure()


def measure_prefetching() -> None:
    """Compare one worker's claims of eight tasks with and without prefetching, for customers with orders and limits."""
    task = App("memory://").ref("h", queue="q")

    def customer_message(number: int) -> Message:
        customer = str(number % CUSTOMERS)
        return task.using(partition=customer, ordered_by=customer, limit=Limit(customer, 2)).message()

    for engine in SQL:
        with closing(Network(new_url(engine))) as network, closing(open_store(network.url)) as store:
            network.delay = ROUND_TRIP
            measure = partial(run_tasks, store, MEASURED_TASKS, customer_message)
            row = f"{CUSTOMERS} customers at {ROUND_TRIP * 1000:g} ms: a task with prefetching"
            compare(row, engine, measure, partial(without_prefetching, measure))


def time_of_task_in_fleet(engine: str, *, shares_calls: bool) -> float:
    """Return the seconds between two starts in a fleet that works off the backlog of one partitioned queue."""
    url = new_url(engine)
    if not shares_calls:
        with closing(open_store(url)) as store:
            assert isinstance(store, SqlStore)
            store._engine.write(lambda session: session.execute("DROP TABLE taskmq_calls"))
    figures = run_fleet(taskmq_program("taskmq", FOLDER.parent.parent), url, FLEET, FLEET_TIME, server_pid(engine))
    check_slots(figures.throughput, FLEET.mean_handler_time, FLEET.workers * FLEET.slots)
    check_proxy(figures.proxy_share)
    return 1 / figures.throughput


def measure_shared_calls() -> None:
    """Compare a fleet that shares calls with one whose database lacks the optional table for them."""
    for engine in SQL:
        measure = partial(time_of_task_in_fleet, engine)
        row = f"{FLEET.workers} workers at {FLEET.round_trip * 1000:g} ms: a task with shared calls"
        compare(row, engine, partial(measure, shares_calls=True), partial(measure, shares_calls=False))


MEASUREMENTS = {
    "fast-path": measure_fast_path,
    "bookmarks": measure_bookmarks,
    "prefetching": measure_prefetching,
    "shared-calls": measure_shared_calls,
}

if __name__ == "__main__":
    if unknown := [name for name in sys.argv[1:] if name not in MEASUREMENTS]:
        sys.exit(f"there is no measurement {', '.join(unknown)}; there are {', '.join(MEASUREMENTS)}")
    for name in sys.argv[1:] or MEASUREMENTS:
        MEASUREMENTS[name]()
