"""Measure the time from calling ``enqueue()`` to the handler's first line in a worker process.

Single tasks arrive 30 ms apart, so each finds the worker and the store asleep.

An urgent task has priority 9. It arrives during a flood of priority 5 on eight threads, in which one task in twenty
takes 50 ms and the others 0.1 ms, or while four threads run tasks of 100 ms.

python -m bench.throughput.start [STORE…] [TASKS]
"""

import random
import statistics
import time
from collections.abc import Sequence

from bench.support.common import Median, duration, percent, report
from bench.support.stores import NAMES, each_store, new_url
from bench.support.worker_processes import Workers
from taskmq import App

IDLE = 3.0
REST = 0.03
"""Seconds."""
FLOOD, LONG = (0.05, *[0.0001] * 19), (0.1,)
"""Seconds that the tasks of a backlog take."""


def measure(store: str, tasks: int) -> None:
    """Report the start latency of an idle and of a busy worker, and an idle worker's CPU use."""
    name = NAMES[store]
    with App(new_url(store)) as app, Workers(app) as workers:
        task = app.ref("noop", queue="q")
        task.enqueue(0)
        workers.note()
        time.sleep(1.5)  # let the worker's startup work finish
        before = workers.processor()
        time.sleep(IDLE)
        idle = (workers.processor() - before) / IDLE
        enqueued, started = [], []
        for number in range(tasks):
            time.sleep(REST)
            begun = time.monotonic()
            task.enqueue(number)
            enqueued.append(time.monotonic() - begun)
            started.append(workers.note().started - begun)
    report("a single task, idle worker", name, Median(started), duration)
    report("the part until `enqueue()` returns", name, Median(enqueued), duration)
    flood = _urgent(store, tasks, FLOOD, 8, tasks // 10 * 1000)  # eight threads need 0.3 s for a thousand of these
    report("an urgent task behind a flood", name, Median(flood), duration)
    long = _urgent(store, tasks // 3, LONG, 4, tasks * 4)
    report("an urgent task behind tasks of 100 ms", name, Median(long), duration)
    report("CPU use of an idle worker", name, Median([idle]), percent)


def _urgent(store: str, tasks: int, lengths: Sequence[float], threads: int, backlog: int) -> list[float]:
    """Return the start latency of each urgent task, behind a backlog of tasks that have these durations."""
    rng = random.Random(7)
    pause = max(REST, 3 * statistics.mean(lengths) / threads)
    with App(new_url(store)) as app:
        busy, urgent = app.ref("busy", queue="q", priority=5), app.ref("noop", queue="q", priority=9)
        for _ in range(0, backlog, 1000):
            app.enqueue_many([busy.message(rng.choice(lengths)) for _ in range(1000)])
        with Workers(app, "--concurrency", str(threads)) as workers:
            time.sleep(0.3)
            began = {}
            for number in range(tasks):
                time.sleep(rng.uniform(0.3, 1.0) * pause)
                began[number] = time.monotonic()
                urgent.enqueue(number)
            notes = [workers.note() for _ in range(tasks)]
    return [note.started - began[note.number] for note in notes]


if __name__ == "__main__":
    each_store(measure, 150)
