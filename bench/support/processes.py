"""Measure several processes that work concurrently."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable
from typing import Any

Work = Callable[[], int]
"""A function that does all available work, and returns the number of tasks."""


def together(count: int, prepare: Callable[..., Work], arguments: tuple[Any, ...], fill: Callable[[], None]) -> float:
    """Return the tasks per second of several processes, from the first one's start to the last one's end.

    Each process calls ``prepare(*words)``, which connects and returns its work. When all are prepared, ``fill`` is
    called and the processes start.
    """
    context = multiprocessing.get_context("fork")  # spawning takes a second per process
    barrier, results = context.Barrier(count + 1), context.Queue()
    processes = [context.Process(target=_one, args=(prepare, arguments, barrier, results)) for _ in range(count)]
    for process in processes:
        process.start()
    barrier.wait()
    fill()
    barrier.wait()
    done, begun, ended = zip(*(results.get() for _ in processes), strict=True)
    for process in processes:
        process.join()
    return float(sum(done) / (max(ended) - min(begun)))


def _one(prepare: Callable[..., Work], arguments: tuple[Any, ...], barrier: Any, results: Any) -> None:
    work = prepare(*arguments)
    barrier.wait()
    barrier.wait()
    begun = time.monotonic()
    done = work()
    results.put((done, begun, time.monotonic()))
