"""Count the instructions that metrics cost a worker for each task that does nothing.

A worker always counts how its attempts end (``_worker/core/counters.py``); ``--metrics`` only reads these counts when
Prometheus asks. So this compares the worker of ``plain.py`` with one of a copy of taskmq that does not count.
The ratio in the row ``work client`` is the worker's. The other rows are the rest of a task; their ratios are noise.

    python -m bench.instructions.metrics [STORE …]
"""

import argparse
import shutil
import tempfile
from pathlib import Path

from bench.instructions.plain import HERE, STORES, measure, show

NO_COUNTING = "\nassert AttemptCounters.count_ended\nAttemptCounters.count_ended = slice\n"
"""A builtin that takes any two arguments: the call of an empty Python function would hide a part of the cost."""


def main() -> None:
    """Measure the named stores, or the three on which a task costs least."""
    parser = argparse.ArgumentParser(description="What metrics cost a task that does nothing.")
    parser.add_argument("stores", nargs="*", metavar="STORE", default=["memory", "sqlite", "redis"])
    stores = parser.parse_args().stores
    if unknown := set(stores) - set(STORES):
        parser.error(f"unknown store {', '.join(sorted(unknown))}: there are {', '.join(STORES)}")
    with tempfile.TemporaryDirectory(prefix="taskmq-metrics-") as folder:
        copy = shutil.copytree(HERE / "taskmq", Path(folder, "taskmq"))
        with (copy / "_worker/core/counters.py").open("a") as meter:
            meter.write(NO_COUNTING)
        print("thousands of instructions a task, with metrics and without")
        for store in stores:
            show(store, "k", measure(store, [HERE, Path(folder)], timed=False), {})


if __name__ == "__main__":
    main()
