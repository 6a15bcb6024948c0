"""Measure what PostgreSQL's fast path and bookmarks save, by switching each off in the workload that it is made for.

python -m bench.throughput.sql_shortcuts [TASKS]

TASKS is the number of tasks that run behind an old snapshot. A figure is a task's CPU time in client and server.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from math import inf
from unittest.mock import patch

import psycopg

from bench.support.common import alternate, duration, fill, message, report
from bench.support.cpu import Load
from bench.support.stores import new_url
from bench.throughput.production import COLUMN, ROUNDS, run_tasks, settle_and_claim
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.operations.fast_path import FastPath
from taskmq._stores.sql.postgresql import old_snapshots

MEASURED_TASKS = 200


def cpu_time_of_task(store: Store, claim_size: int) -> float:
    """Return the CPU seconds of settling and claiming one plain task."""
    fill(store, MEASURED_TASKS, lambda _: message())
    load = Load()
    deliveries = settle_and_claim(store, [], claim_size)
    while deliveries:
        deliveries = settle_and_claim(store, deliveries, claim_size)
    return load.rate_of(MEASURED_TASKS).cpu_time


def compare(row: str, with_shortcut: Callable[[], float], without: Callable[[], float]) -> None:
    """Report the cost with a shortcut, relative to the cost without it."""
    on, off = alternate([with_shortcut, without], ROUNDS)
    report(f"{row}, relative to without", COLUMN, on, duration, on.over(off))


def measure_fast_path(claim_size: int) -> None:
    """Compare the fast path with the general path."""
    with closing(open_store(new_url("postgresql"))) as store:

        def on_general_path() -> float:
            with patch.object(FastPath, "prepare", return_value=None):
                return cpu_time_of_task(store, claim_size)

        row = f"a task in claims of {claim_size} with the fast path"
        compare(row, partial(cpu_time_of_task, store, claim_size), on_general_path)


def measure_bookmarks(tasks: int) -> None:
    """Compare a store that treats a snapshot as old with one that never does."""
    url = new_url("postgresql")
    with ExitStack() as stack:
        adapting_store, unadapted_store = (stack.enter_context(closing(open_store(url))) for _ in range(2))
        stack.enter_context(patch.multiple(old_snapshots, MIN_SECONDS=0, CHECK_INTERVAL=0))
        reader = stack.enter_context(psycopg.connect(url))
        reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        reader.execute("SELECT 1")
        run_tasks(adapting_store, tasks, lambda _: message())

        def without_bookmarks() -> float:
            with patch.object(old_snapshots, "MIN_AGE", inf):
                return cpu_time_of_task(unadapted_store, 8)

        row = f"a task after {tasks:,} tasks of an open transaction with bookmarks"
        compare(row, partial(cpu_time_of_task, adapting_store, 8), without_bookmarks)


if __name__ == "__main__":
    for size in (1, 8):
        measure_fast_path(size)
    measure_bookmarks(int(sys.argv[1]) if sys.argv[1:] else 20_000)
