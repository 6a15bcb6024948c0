"""Measure the time from submit to the handler's start on an idle worker, for single tasks and for a stream."""

import statistics
import threading
import time
from typing import Any

from bench.server.served import Served
from bench.support.common import Median, duration, report
from taskmq._model.ids import new_id
from taskmq.client import Client, Worker

RATES = {"one task a second": 1.0, "100 tasks a second": 100.0}


def submit_to_start(at: Served, tasks: int) -> None:
    """Measure this many tasks at each rate."""
    with at.client() as api:
        for label, rate in RATES.items():
            wait_times = waits(api, tasks if rate == 1.0 else 10 * tasks, rate)
            report(f"time from submit to start at {label}, median", at.name, Median(wait_times), duration)
            worst = statistics.quantiles(wait_times, n=100)[98]
            report(f"time from submit to start at {label}, 99th percentile", at.name, Median([worst]), duration)


def waits(api: Client, tasks: int, rate: float) -> list[float]:
    """Return the seconds from each task's submit to its start, at the given rate."""
    started: dict[str, float] = {}
    done = threading.Event()
    worker = Worker(api, ["initial"], 4)

    @worker.handler("now")
    def now(execution: Any) -> None:
        started[execution.payload] = time.perf_counter()
        if len(started) == tasks:
            done.set()

    worker.start()
    submitted: dict[str, float] = {}
    begin = time.perf_counter() + 0.5
    for i in range(tasks):
        time.sleep(max(0.0, begin + i / rate - time.perf_counter()))
        key = new_id()
        submitted[key] = time.perf_counter()
        api.submit_task(key, queue="initial", handler="now", payload=key)
    assert done.wait(30)
    worker.drain(5)
    worker.stop()
    return [started[key] - submitted[key] for key in submitted]
