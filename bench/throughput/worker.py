"""Measure a worker's rate with handlers that do nothing. The first tenth of the tasks is not counted.

python -m bench.throughput.worker [STORE…] [TASKS]
"""

from __future__ import annotations

from collections.abc import Callable

from bench.support.common import Median, duration, report
from bench.support.stores import NAMES, each_store
from bench.support.worker_processes import Worked, work

ROUNDS = 3


def measure(store: str, tasks: int) -> None:
    """Report each pool, several workers, and a queue that limits its running tasks."""
    ways: dict[str, Callable[[], Worked]] = {
        "one worker, threads": lambda: work(store, tasks),
        "one worker, `--pool asyncio`": lambda: work(store, tasks, "--pool", "asyncio"),
        "one worker, `--pool processes`, 2 children": lambda: work(
            store, tasks, "--pool", "processes", "--concurrency", "2"
        ),
        "four workers, threads": lambda: work(store, tasks, count=4),
        "four workers, a queue with `max_running=8`": lambda: work(store, tasks // 20, count=4, max_running=8),
    }
    figures: dict[str, list[Worked]] = {name: [] for name in ways}
    for _ in range(ROUNDS):
        for name, measure_rate in ways.items():
            figures[name].append(measure_rate())
    for name, rounds in figures.items():
        report(name, NAMES[store], Median([worked.rate for worked in rounds]))
    first = next(iter(figures.values()))
    report(
        "CPU time per task, one worker with threads",
        NAMES[store],
        Median([worked.processor for worked in first]),
        duration,
    )


if __name__ == "__main__":
    each_store(measure, 20_000)
