"""Measure the cost of strict order. A worker runs tasks that do nothing, with and without ordered partitions.

A task of an ordered partition starts only when the previous task's outcome is stored. With a thousand partitions, many
outcomes share a store call. With one partition, each task needs a separate call.

python -m bench.throughput.ordered [STORE…] [TASKS]
"""

from __future__ import annotations

from bench.support.common import alternate, report
from bench.support.stores import NAMES, each_store
from bench.support.worker_processes import work

ROUNDS = 3
SINGLE = 10
"""The single partition gets this many times fewer tasks, so that all sides take about as long."""


def measure(store: str, tasks: int) -> None:
    """Report the rates, each relative to that of tasks without a partition."""
    free, many, single = alternate(
        [
            lambda: work(store, tasks).rate,
            lambda: work(store, tasks, partitions=1000).rate,
            lambda: work(store, tasks // SINGLE, partitions=1).rate,
        ],
        ROUNDS,
    )
    report("1,000 ordered partitions, relative to no partitions", NAMES[store], many, ratio=many.over(free))
    report("one ordered partition, relative to no partitions", NAMES[store], single, ratio=single.over(free))


if __name__ == "__main__":
    each_store(measure, 20_000)
