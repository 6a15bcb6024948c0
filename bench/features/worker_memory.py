"""Check that one worker's memory levels off under nested jobs and moved reminders.

Each round has a new order of one of 1,000 customers: a job of nine tasks at three levels, and a reminder that is moved
twice. Finished tasks are kept for ten seconds. The worker's memory is printed after each tenth of the rounds.

python -m bench.features.worker_memory [STORE…] [ROUNDS]
"""

import os
import subprocess
import sys
from typing import Any

from bench.support.common import Median, memory, report
from bench.support.stores import NAMES, each_store, new_url
from bench.support.worker_processes import ROOT, own_memory
from taskmq import App, current

CUSTOMERS, CONCURRENT_ROUNDS, TASKS_PER_ROUND = 1000, 50, 10
RETENTION = "10s"


def make_app(url: str) -> App:
    """Return the app of the producer and the worker."""
    app = App(url)

    @app.task(name="amount", retention=RETENTION)
    def amount(number: int) -> int:
        return number

    @app.task(name="total", retention=RETENTION)
    def total(first: int, second: int) -> int:
        return first + second

    @app.task(name="item", retention=RETENTION)
    def item() -> Any:
        return total.step(amount.step(1), amount.step(2))

    @app.task(name="invoice", retention=RETENTION)
    def invoice() -> int:
        task = current()
        return sum(task.results([task.spawn(name, item.message()) for name in ("first", "second")]))

    @app.task(name="remind", retention=RETENTION)
    def remind(delay: float) -> None:
        pass

    return app


def run_rounds(app: App, numbers: range) -> None:
    """Enqueue the tasks of these rounds, and wait for their jobs."""
    jobs = []
    for number in numbers:
        customer = f"customer{number % CUSTOMERS}"
        invoice = app.ref("invoice", partition=customer, ordered_by=f"{customer}/{number}", retention=RETENTION)
        jobs.append(invoice.enqueue())
        remind = app.ref("remind", partition=customer, key=f"{customer}/{number}", replace=True, retention=RETENTION)
        for delay in (3600, 7200, 0.1):
            remind.using(delay=delay).enqueue(delay)
    assert [job.result(timeout=600) for job in jobs] == [6] * len(jobs)


def measure(store: str, rounds: int) -> None:
    """Print the rows of one store."""
    url = new_url(store)
    command = [sys.executable, "-m", "taskmq", "worker", "bench.features.worker_memory:app", "--log-level", "error"]
    with make_app(url) as app, subprocess.Popen(command, cwd=ROOT, env={**os.environ, "URL": url}) as worker:
        try:
            for end in range(CONCURRENT_ROUNDS, rounds + 1, CONCURRENT_ROUNDS):
                run_rounds(app, range(end - CONCURRENT_ROUNDS, end))
                if end * 10 % rounds < CONCURRENT_ROUNDS * 10:
                    row = f"after {end * TASKS_PER_ROUND:,} tasks"
                    report(row, NAMES[store], Median([own_memory(worker.pid)]), memory)
        finally:
            worker.terminate()


if __name__ == "__main__":
    each_store(measure, 100_000)
else:
    app = make_app(os.environ["URL"])
