"""Measure how fast one process enqueues tasks with 100 bytes of arguments.

python -m bench.throughput.enqueue [STORE…] [TASKS]
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from functools import partial

from bench.support.common import ARGUMENT, alternate, report, seconds, times
from bench.support.stores import NAMES, each_store, new_url
from taskmq import App

ROUNDS = 5
THREADS = 16


def sequential_rate(call: Callable[[], object], count: int) -> float:
    """Return the calls per second of one thread."""

    def run() -> None:
        for _ in range(count):
            call()

    return count / seconds(run)


def concurrent_rate(call: Callable[[], object], count: int) -> float:
    """Return the calls per second of ``THREADS`` threads that share ``count`` calls."""
    threads = [threading.Thread(target=sequential_rate, args=(call, count // THREADS)) for _ in range(THREADS)]

    def run() -> None:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    return count // THREADS * THREADS / seconds(run)


def measure(store: str, tasks: int) -> None:
    """Measure single calls with and without a new idempotency key, and five times as many tasks in batches."""
    with App(new_url(store)) as app:
        task, numbers = app.ref("noop", queue="q"), itertools.count()

        def without_key() -> None:
            task.enqueue(ARGUMENT)

        def with_key() -> None:
            task.using(key=f"order-{next(numbers)}").enqueue(ARGUMENT)

        def batch() -> None:
            app.enqueue_many([task.message(ARGUMENT) for _ in range(100)])

        calls = (without_key, with_key)
        for call in calls:  # open the connections and prepare the statements
            sequential_rate(call, 50)
        sides = [partial(rate, call, tasks) for rate in (sequential_rate, concurrent_rate) for call in calls]
        single, single_keyed, threaded, threaded_keyed, batches = alternate(
            [*sides, lambda: 100 * sequential_rate(batch, tasks // 20)], ROUNDS
        )
        report("`enqueue()`, one after the other", NAMES[store], single)
        report(f"`enqueue()` from {THREADS} threads", NAMES[store], threaded)
        report("`enqueue_many()` by 100", NAMES[store], batches)
        for threads, ratio in (
            ("1 thread", single_keyed.over(single)),
            (f"{THREADS} threads", threaded_keyed.over(threaded)),
        ):
            report(f"`enqueue()` with an idempotency key, relative to no key, {threads}", NAMES[store], ratio, times)


if __name__ == "__main__":
    each_store(measure, 1000)
