"""DBOS, for PostgreSQL: workflows of ten empty steps, compared by ``bench.features.long_tasks``.

``python with_dbos.py WAY`` prints workflows per second, from the first enqueue or start to the last result. The ways
are ``queued``, through a queue that is polled every 10 ms, and ``direct``, which calls workflows from threads.
"""

# mypy: ignore-errors
from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS

TASKS, THREADS, STEPS = (int(os.environ[name]) for name in ("TASKS", "THREADS", "STEPS"))
DBOS(config={"name": "bench", "system_database_url": os.environ["URL"], "log_level": "ERROR"})


@DBOS.step()
def step(number):
    return number


@DBOS.workflow()
def workflow(value):
    for number in range(STEPS):
        step(number)


def queued(count):
    for handle in [queue.enqueue(workflow, value) for value in range(count)][::-1]:
        handle.get_result(polling_interval_sec=0.05)


def direct(count):
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(workflow, range(count)))


if __name__ == "__main__":
    DBOS.launch()
    queue = DBOS.register_queue("bench", worker_concurrency=THREADS, polling_interval_sec=0.01)
    run = {"queued": queued, "direct": direct}[sys.argv[1]]
    run(THREADS)
    begun = time.perf_counter()
    run(TASKS)
    print(TASKS / (time.perf_counter() - begun))
    DBOS.destroy()
