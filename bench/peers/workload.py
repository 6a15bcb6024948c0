"""The workload of ``bench.comparison.realistic``, shared by each library's program.

A handler waits 1 ms. Every twentieth task fails on its first attempt and is retried after 100 ms. Every second task
has 2 KB of arguments and, where the library supports them, an idempotency key and one of 1,000 ordered partitions.

The environment provides URL, TASKS and MARKS. Each attempt appends one line to the file MARKS. With the argument
``fill``, a producer enqueues TASKS tasks without pausing; with ``steady``, STEADY_TASKS more at STEADY_RATE.
"""

# mypy: ignore-errors

import os
import sys
import time

URL = os.environ["URL"]
TASKS = int(os.environ["TASKS"])
STEADY_TASKS, STEADY_RATE = int(os.environ["STEADY_TASKS"]), int(os.environ["STEADY_RATE"])
CONCURRENCY = int(os.environ["CONCURRENCY"])
SAME_WORK = os.environ["SAME_WORK"]
"""The library whose work taskmq does, without partitions: ``pgqueuer`` has coroutines, and ``celery`` no keys."""
WAIT, RETRY_DELAY = float(os.environ["WAIT"]), 0.100
_marks = os.open(os.environ["MARKS"], os.O_WRONLY | os.O_APPEND)


class PlannedError(Exception):
    """The failure of a first attempt."""


def is_large(number):
    """Return whether this task has large arguments, a key and a partition."""
    return number % 2 == 1


def arguments(number):
    """Return the task's number, the time of enqueueing and the payload."""
    return number, time.monotonic(), "x" * (2048 if is_large(number) else 16)


def finish(number, enqueued, started, attempt):
    """Record an attempt, counted from 1, and raise PlannedError if it is one that must fail."""
    fails = attempt == 1 and number % 40 in (0, 21)
    os.write(_marks, f"{number} {attempt} {int(not fails)} {started - enqueued}\n".encode())
    if fails:
        raise PlannedError


def run(number, enqueued, attempt):
    """Do a synchronous handler's work."""
    started = time.monotonic()
    time.sleep(WAIT)
    finish(number, enqueued, started, attempt)


def numbers():
    """Yield the number of each task that the producer must enqueue, at the time when it is due."""
    if sys.argv[1] == "fill":
        yield from range(TASKS)
        return
    began = time.monotonic()
    for count in range(STEADY_TASKS):
        time.sleep(max(0.0, began + count / STEADY_RATE - time.monotonic()))
        yield TASKS + count
