"""Measure the CPU time of a test in a sandbox, and of ``apply()``. Fail if a test exceeds its budget.

It uses only public names, so ``python bench/features/sandbox.py`` also measures the release that is installed.

python -m bench.features.sandbox
"""

import statistics
import sys
import time
from collections.abc import Callable

from taskmq import App
from taskmq.testing import Sandbox

ROUNDS = 7
BUDGETS = {1: 0.002, 1000: 0.6}
"""Seconds of CPU time for a test, by its number of tasks."""

app = App("memory://")


@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


def run_test(task_count: int) -> None:
    with Sandbox(app) as tasks:
        handles = [add.enqueue(number, 1) for number in range(task_count)]
        assert tasks.run() == task_count
        assert handles[-1].result() == task_count


def cpu_seconds(call: Callable[[], object], repetitions: int) -> float:
    """Return the median CPU time of a call, without the imports of the first one."""
    call()
    rounds = []
    for _ in range(ROUNDS):
        began = time.process_time()
        for _ in range(repetitions):
            call()
        rounds.append((time.process_time() - began) / repetitions)
    return statistics.median(rounds)


def check_budget(task_count: int, budget: float) -> bool:
    seconds = cpu_seconds(lambda: run_test(task_count), max(1, 100 // task_count))
    print(f"a test with {task_count:,} task(s): {seconds * 1000:.2f} ms, budget {budget * 1000:.0f} ms")
    return seconds <= budget


def main() -> int:
    results = [check_budget(task_count, budget) for task_count, budget in BUDGETS.items()]
    print(f"apply(): {cpu_seconds(lambda: add.apply(1, 2), 100) * 1000:.2f} ms")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
