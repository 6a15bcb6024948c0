"""Measure the longest wait of a small customer's tasks, and of urgent tasks, during a large customer's flood.

python -m bench.floods [STORE…] [ROUTE…] [steps] [documents] [TASKS] [--relative-to TASKS]

The routes are bulk, large-arguments, transaction, fan-out, due, expiry, retry, cancel, nested-cancel, purge and erase.
A ratio is relative to the wait with an existing backlog, or with ``--relative-to``, to the same route with that many
tasks. The parts "steps" and "documents" run only if they are named. They compare cancelling a task's ordered steps,
and an import's documents with their steps, with enqueueing them.
"""

import argparse
import os
import signal
import time

from bench.floods.routes import ROUTES, Shop, start_import, store_steps_of_documents
from bench.floods.runs import run_flood
from bench.support.common import Median, duration, report, seconds
from bench.support.stores import STORES, new_url, read_words, server_of

MAX_STEPS = 20_000
BUFFER_POOL_BYTES = 512 * 2**20
"""Enough for MariaDB to keep a flood in memory."""


def report_time(row: str, store: str, figure: float, base: float | None = None) -> None:
    """Report a duration, and its ratio to ``base``."""
    report(row, STORES[store], Median([figure]), duration, None if base is None else Median([figure / base]))


def measure_routes(store: str, routes: list[str], size: int, base_size: int | None) -> None:
    """Report the waits on each route."""
    backlog = None if base_size or not routes else run_flood(new_url(store), "backlog", size)
    if backlog:
        report_time("existing backlog: longest wait", store, backlog.wait)
    for route in routes:
        if route != "backlog" and (store, route) != ("redis", "transaction"):
            base = backlog or run_flood(new_url(store), route, base_size or size)
            figures = run_flood(new_url(store), route, size)
            report_time(f"{route}: longest wait", store, figures.wait, base.wait)
            print(f"{route}: the call took {duration(figures.call_time)}", flush=True)


def measure_steps(store: str, size: int) -> None:
    """Report the time to cancel ordered steps, relative to the time to enqueue them."""
    shop, began = Shop(new_url(store), os.devnull, size), time.perf_counter()
    with shop.app:
        handle = shop.app.start(shop.steps())
        enqueue_time = time.perf_counter() - began
        report_time(f"cancelling {size:,} steps, relative to enqueueing", store, seconds(handle.cancel), enqueue_time)


def measure_documents(store: str, size: int) -> None:
    """Report the time to cancel an import of documents with steps, relative to the time to store its tasks."""
    shop, began = Shop(new_url(store), os.devnull, size), time.perf_counter()
    with shop.app:
        handle = start_import(shop, size)
        start_time = time.perf_counter() - began
        total_time = start_time + seconds(lambda: store_steps_of_documents(shop, size))
        cancel_time, label = seconds(handle.cancel), f"cancelling {size:,} documents with two steps each"
        report_time(f"{label}, relative to storing all tasks", store, cancel_time, total_time)
        report_time(f"{label}, relative to enqueueing only the documents", store, cancel_time, start_time)


CANCELLATIONS = {"steps": measure_steps, "documents": measure_documents}


def main() -> None:
    """Measure the named stores and parts, or all stores and routes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--relative-to", type=int, metavar="TASKS")
    arguments = parser.parse_args()
    parts = [word for word in arguments.words if word in (*ROUTES, *CANCELLATIONS)] or list(ROUTES)
    stores, size = read_words([word for word in arguments.words if word not in parts], 20_000, STORES)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the processes of a run are stopped too
    for store in stores:
        if store == "mariadb":
            server_of(store).execute(f"SET GLOBAL innodb_buffer_pool_size={BUFFER_POOL_BYTES}")
        measure_routes(store, [part for part in parts if part in ROUTES], size, arguments.relative_to)
        for part, measure in CANCELLATIONS.items():
            if part in parts:
                measure(store, min(size, MAX_STEPS))


if __name__ == "__main__":
    main()
