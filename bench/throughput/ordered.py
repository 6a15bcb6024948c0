"""Measure the cost of strict order. A worker runs tasks that do nothing, with and without ordered partitions.

A task of an ordered partition starts only when the previous task's outcome is stored. With a thousand partitions, many
outcomes share a store call. ``batches.py`` measures one partition, whose tasks each need a separate call.

python -m bench.throughput.ordered [STORE…] [TASKS]
"""

from bench.support.common import alternate, report
from bench.support.stores import NAMES, each_store
from bench.support.worker_processes import work

ROUNDS = 3


def measure(store: str, tasks: int) -> None:
    """Report the rate, relative to that of tasks without a partition."""
    free, many = alternate([lambda: work(store, tasks).rate, lambda: work(store, tasks, partitions=1000).rate], ROUNDS)
    report("1,000 ordered partitions, relative to no partitions", NAMES[store], many, ratio=many.over(free))


if __name__ == "__main__":
    each_store(measure, 20_000)
