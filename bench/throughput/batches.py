"""Measure one ordered partition with an ordinary handler and with a batch handler of 100. The handlers do nothing.

The worker runs in this process, so that the memory store can be measured too. The rate is taken between the first tenth
of the tasks and the last.

python -m bench.throughput.batches [STORE…] [TASKS]
"""

import sys
import threading
import time

from bench.support.common import alternate, report
from bench.support.cpu import Load, Rate
from bench.support.stores import NAMES, STORES, new_url, read_words
from taskmq import App

ROUNDS = 3
SIZE = 100
FEWER = 10
"""The ordinary handler gets this many times fewer tasks, so that both sides take about as long."""


def rate(store: str, tasks: int, *, batched: bool) -> float:
    """Return the tasks a second of one worker on one ordered partition."""
    times: dict[int, float] = {}
    loads: list[Load] = []
    first, last, done = tasks // 10, max(tasks - SIZE, tasks // 2), threading.Event()

    def note(number: int) -> None:
        if number in (first, last):
            times[number] = time.perf_counter()
            if number == last:
                done.set()
            else:
                loads.append(Load())

    def note_all(numbers: list[int]) -> None:
        for number in numbers:
            note(number)

    with App(new_url(store)) as app:
        task = app.batch(size=SIZE, ordered_by="x")(note_all) if batched else app.task(ordered_by="x")(note)
        app.enqueue_many([task.message(number) for number in range(tasks)])
        with app.worker():
            done.wait()
            return Rate((last - first) / (times[last] - times[first]), loads[0].cores)


def measure(store: str, tasks: int) -> None:
    """Report both rates and their ratio."""
    single, batched = alternate(
        [lambda: rate(store, tasks // FEWER, batched=False), lambda: rate(store, tasks, batched=True)], ROUNDS
    )
    column = NAMES[store]
    report("one ordered partition with an ordinary handler", column, single)
    report(f"a batch handler of {SIZE}, relative to an ordinary handler", column, batched, ratio=batched.over(single))


if __name__ == "__main__":
    names, count = read_words(sys.argv[1:], 20_000)
    for name in names if sys.argv[1:] else ["memory", *STORES]:
        measure(name, count)
