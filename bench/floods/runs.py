"""Run one flood alongside a small customer, and evaluate the log."""

import itertools
import multiprocessing
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from math import inf
from multiprocessing.process import BaseProcess
from multiprocessing.synchronize import Event
from typing import IO, NamedTuple

from bench.floods.routes import REMOVALS, ROUTES, TASKS_PER_ORDER, Shop

WORKERS, SLOTS = 2, 8
KINDS = ("small", "small", "urgent", "small", "delayed")
"""The cycle of measured tasks. An urgent task is the large customer's, unless its tasks are being removed."""
INTERVAL, DELAY = 0.05, 0.2
"""The seconds between two measured tasks, and the delay of a delayed one."""
TIME_AFTER_FLOOD, TIMEOUT = 4.0, 900.0

TaskName = tuple[str, int]


class Figures(NamedTuple):
    """The longest wait of a measured task in seconds, and the duration of the flood's call."""

    wait: float
    call_time: float


class Log:
    """The time of each event that the processes of a run have recorded."""

    def __init__(self, file: IO[str]) -> None:
        self._file = file
        self.times: dict[TaskName, float] = {}
        self.processes: list[BaseProcess] = []
        self._deadline = time.monotonic() + TIMEOUT

    def read(self) -> None:
        """Read the new events. Raise RuntimeError if a task has run twice, or the run has failed."""
        for kind, number, at in map(str.split, self._file.readlines()):
            if (kind, int(number)) in self.times:
                raise RuntimeError(f"the {kind} task {number} has run twice")
            self.times[kind, int(number)] = float(at)
        if any(process.exitcode for process in self.processes) or time.monotonic() > self._deadline:
            raise RuntimeError("a process has failed or hangs; see its output above")

    def wait_for(self, *names: TaskName) -> None:
        """Read until these events have been recorded."""
        while not all(name in self.times for name in names):
            time.sleep(INTERVAL)
            self.read()


def _run_worker(url: str, log: str, size: int, number: int) -> None:
    shop = Shop(url, log, size)
    with shop.app.worker(queues=["default"], concurrency=SLOTS):
        shop.task("small", f"first{number}").enqueue("ready", number)
        signal.pause()


def _run_large_customer(url: str, log: str, size: int, route: str, may_begin: Event) -> None:
    shop = Shop(url, log, size)
    flood = ROUTES[route](shop)
    shop.record("prepared")
    may_begin.wait()
    shop.record("began")
    flood()
    shop.record("ended")


def run_flood(url: str, route: str, size: int) -> Figures:
    """Run a flood on an empty store. Raise RuntimeError if a task runs twice or out of order."""
    context = multiprocessing.get_context("spawn")
    with tempfile.NamedTemporaryFile("r") as file, ExitStack() as stack:
        log, may_begin, shop = Log(file), context.Event(), Shop(url, file.name, size)
        stack.callback(shop.app.close)

        def start(target: Callable[..., None], *arguments: object) -> None:
            process = context.Process(target=target, args=(url, file.name, size, *arguments))
            process.start()
            log.processes.append(process)
            stack.callback(process.join)
            stack.callback(process.kill)

        start(_run_large_customer, route, may_begin)
        log.wait_for(("prepared", 0))
        for number in range(WORKERS):
            start(_run_worker, number)
        shop.task("small", "first").enqueue("ready", WORKERS)
        log.wait_for(*(("ready", number) for number in range(WORKERS + 1)))
        may_begin.set()
        due_times = _enqueue_measured_tasks(shop, log, route)
        log.wait_for(*due_times)
    if route not in REMOVALS:
        _check_orders(log)
    return Figures(
        wait=max(log.times[name] - due_at for name, due_at in due_times.items()),
        call_time=log.times["ended", 0] - log.times["began", 0],
    )


def _enqueue_measured_tasks(shop: Shop, log: Log, route: str) -> dict[TaskName, float]:
    """Enqueue tasks until some time after the flood, and return the time from which each has waited."""
    due_times: dict[TaskName, float] = {}
    for number, kind in enumerate(itertools.cycle(KINDS)):
        now, delay = time.time(), DELAY if kind == "delayed" else None
        if number > len(KINDS) and now > log.times.get(("ended", 0), inf) + TIME_AFTER_FLOOD:
            break
        customer = "large" if kind == "urgent" and route not in REMOVALS else "small"
        shop.task(customer, f"{kind}{number}", delay=delay, priority=9 * (kind == "urgent")).enqueue(kind, number)
        due_times[kind, number] = now + (delay or 0)
        log.read()
        time.sleep(max(0, now + INTERVAL - time.time()))
    return due_times


def _check_orders(log: Log) -> None:
    for (kind, number), started_at in log.times.items():
        if kind == "large" and number % TASKS_PER_ORDER and log.times.get((kind, number - 1), inf) > started_at:
            raise RuntimeError(f"the large customer's task {number} has started before its predecessor")
