"""Run many tasks through one worker with a retention of ten seconds, and check that nothing keeps growing.

Prints the worker's memory, the size of the store and the latency of a claim after each tenth of the tasks. The store
has its default settings, including PostgreSQL's autovacuum.

python -m bench.throughput.soak [STORE…] [TASKS]
"""

import statistics
import time

from bench.support.common import Median, acknowledge, claim, duration, memory, report, seconds
from bench.support.stores import NAMES, each_store, new_url, server_of
from bench.support.worker_processes import Workers
from bench.throughput.costs import store_size
from taskmq import App
from taskmq._model.message import Delivery

RETENTION = "10s"
BATCH, MAX_BACKLOG, PROBES = 500, 5000, 15
RATE_LIMITS = {"redis": 30_000}
DEFAULT_RATE_LIMIT = 1500
"""Tasks per second. On SQL stores, the run must span several rounds of the server's own cleanup."""


def claim_latency(app: App) -> float:
    """Return the median seconds of a claim of ten tasks from the worker's queue, while the worker runs."""
    times = []
    for _ in range(PROBES):
        app.enqueue_many(app.ref("noop", queue="q", retention=RETENTION).message(1) for _ in range(10))
        deliveries: list[Delivery] = []
        times.append(seconds(lambda deliveries=deliveries: deliveries.extend(claim(app.store, 10))))  # type: ignore[misc]
        acknowledge(app.store, deliveries)
    return statistics.median(times)


def measure(store: str, tasks: int) -> None:
    """Enqueue at a steady rate, with a bounded backlog."""
    rate = RATE_LIMITS.get(store, DEFAULT_RATE_LIMIT)
    with App(new_url(store)) as app, Workers(app, every=2) as worker:
        task = app.ref("noop", queue="q", retention=RETENTION)
        began = time.monotonic()
        for tenth in range(1, 11):
            for _ in range(tasks // 10 // BATCH):
                started = time.monotonic()
                while sum(queue.ready for queue in app.store.stats(["q"])) > MAX_BACKLOG:
                    time.sleep(0.01)
                app.enqueue_many(task.message(1) for _ in range(BATCH))  # odd numbers print nothing
                time.sleep(max(0.0, started + BATCH / rate - time.monotonic()))
            row = f"{NAMES[store]}, {tasks * tenth // 10:,} tasks, {(time.monotonic() - began) / 60:.1f} min"
            report(row, "worker memory", Median([worker.memory()]), memory)
            report(row, "store", Median([store_size(store, app.config.url)]), memory)
            if store == "postgresql":
                indexes = "SELECT sum(pg_indexes_size(relid)) FROM pg_stat_user_tables"
                report(row, "indexes", Median([int(server_of(store).execute(indexes)[0][0])]), memory)
            report(row, "claim", Median([claim_latency(app)]), duration)


if __name__ == "__main__":
    each_store(measure, 1_000_000)
