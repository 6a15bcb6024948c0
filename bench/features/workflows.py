"""Measure a workflow of many steps with a callback that starts after the last of them.

Steps are claimed and settled in batches of fifty, and in batches of ten by eight processes, relative to plain tasks.
A worker then runs workflows of a hundred steps, which gives the delay from the last handler to the callback.

python -m bench.features.workflows [STORE…] [TASKS]
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import perf_counter

from bench.support.common import (
    ARGUMENT,
    Median,
    acknowledge,
    alternate,
    claim,
    duration,
    fill,
    message,
    report,
    work_off,
)
from bench.support.processes import Work, together
from bench.support.stores import NAMES, each_store, new_url
from taskmq import App, ended
from taskmq._stores.registry import open_store

ROUNDS, CALLBACKS, PROCESSES = 3, 30, 8
Enqueue = Callable[[App, int], None]


def measure(store: str, tasks: int) -> None:
    """Report all three measurements."""
    with App(new_url(store)) as plain_app, App(new_url(store)) as other:

        def alone(app: App, enqueue: Enqueue) -> float:
            enqueue(app, tasks)
            return work_off(app.store, tasks, 50)

        def in_processes(app: App, enqueue: Enqueue) -> float:
            return together(PROCESSES, worker, (app.config.url,), partial(enqueue, app, tasks))

        ways = {"claiming and settling steps": alone, f"the same by {PROCESSES} processes at once": in_processes}
        for name, run_tasks in ways.items():
            if run_tasks is alone or plain_app.store.is_shared:
                plain, batch = alternate(
                    [partial(run_tasks, plain_app, enqueue_plain), partial(run_tasks, other, start_batch)], ROUNDS
                )
                report(f"{name}, relative to plain tasks", NAMES[store], batch, ratio=batch.over(plain))
    with App(new_url(store)) as app:
        report("from the last of 100 steps to the callback", NAMES[store], Median(callback_delays(app)), duration)


def enqueue_plain(app: App, tasks: int) -> None:
    """Enqueue tasks that no other task waits for."""
    fill(app.store, tasks, lambda i: message())


def start_batch(app: App, tasks: int) -> None:
    """Enqueue steps that a callback waits for."""
    step, callback = app.ref("h", queue="q"), app.ref("callback", queue="other")
    app.start(callback.using(after=ended([step.step(ARGUMENT) for _ in range(tasks)])).step())


def worker(url: str) -> Work:
    """Prepare one of several processes that claim and settle ten tasks at a time until none is left."""
    store = open_store(url)
    claim(store, 1)

    def work() -> int:
        done = 0
        while deliveries := claim(store, 10):
            acknowledge(store, deliveries)
            done += len(deliveries)
        return done

    return work


def callback_delays(app: App) -> list[float]:
    """Return the seconds from a workflow's last step to its callback."""
    last, delays = 0.0, []

    @app.task(name="step")
    def step(number: int) -> None:
        nonlocal last
        last = perf_counter()

    @app.task(name="callback")
    def callback() -> None:
        delays.append(perf_counter() - last)

    with app.worker(concurrency=4):
        for _ in range(CALLBACKS):
            app.start(callback.using(after=ended([step.step(n) for n in range(100)])).step()).result(timeout=60)
    return delays


if __name__ == "__main__":
    each_store(measure, 10_000)
