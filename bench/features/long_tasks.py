"""Measure long tasks: a checkpoint, the delay after a message, and claims among many sleeping tasks.

python -m bench.features.long_tasks [STORE…] [SLEEPING]
python -m bench.features.long_tasks dbos [TASKS]    tasks of ten steps on PostgreSQL, compared with DBOS
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from time import perf_counter

from bench.peers import HERE, Peer
from bench.support.common import ARGUMENT, Median, alternate, claim, claims, duration, fill, message, report, seconds
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App, current
from taskmq._stores.base import Settle, Settlement, Store
from taskmq.outcome import Suspend

ROUNDS, CALLS, LATENCIES = 5, 200, 40
STEPS, THREADS = 10, 8
IDLE = 0.03
"""Seconds for a worker to become idle before a latency is measured."""
DAY = 86_400_000_000
DBOS = Peer("dbos", ("dbos",))


def measure(store: str, sleeping: int) -> None:
    """Print the three rows of one store."""
    with App(new_url(store)) as app:
        enqueue, checkpoint = checkpoint_costs(app)
        report("one checkpoint, relative to one enqueue", NAMES[store], checkpoint, duration, checkpoint.over(enqueue))
    with App(new_url(store)) as app:
        start, resume = latencies(app)
        report("from send to the handler, relative to a lone task", NAMES[store], resume, duration, resume.over(start))
    with App(new_url(store)) as empty, App(new_url(store)) as full:
        put_to_sleep(full.store, sleeping)
        settle_down(store)
        alone, among = alternate([partial(claim_time, app.store) for app in (empty, full)], ROUNDS)
        report(f"a claim of 10 among {sleeping:,} sleeping tasks", NAMES[store], among, duration, among.over(alone))


def checkpoint_costs(app: App) -> list[Median]:
    """Return the seconds of one enqueue and of one checkpoint, both called in a handler."""
    other = app.ref("h", queue="other")

    @app.task(name="timed")
    def timed(checkpoints: bool) -> float:
        def time_call(number: int) -> object:
            return current().checkpoint(f"step-{number}", str, ARGUMENT) if checkpoints else other.enqueue(ARGUMENT)

        return statistics.median(seconds(partial(time_call, number)) for number in range(CALLS))

    def run(checkpoints: bool) -> float:
        return timed.enqueue(checkpoints).result()

    with app.worker(queues=["default"]):
        return alternate([partial(run, False), partial(run, True)], ROUNDS)


def latencies(app: App) -> list[Median]:
    """Return the seconds from ``enqueue`` to a handler's start, and from ``send`` to the return of ``receive``."""
    reached: SimpleQueue[float] = SimpleQueue()

    @app.task(name="lone")
    def lone() -> None:
        reached.put(perf_counter())

    @app.task(name="waits")
    def waits() -> None:
        current().receive("go")
        reached.put(perf_counter())

    def start() -> float:
        time.sleep(IDLE)
        begun = perf_counter()
        lone.enqueue()
        return reached.get() - begun

    def resume() -> float:
        handle = waits.enqueue()
        while not any(checkpoint.waiting for checkpoint in handle.checkpoints()):
            time.sleep(IDLE / 10)
        time.sleep(IDLE)
        begun = perf_counter()
        handle.send("go")
        return reached.get() - begun

    with app.worker():
        return alternate([start, resume], LATENCIES)


def put_to_sleep(store: Store, count: int) -> None:
    """Suspend this many tasks of the measured queue for a day."""
    for done in range(0, count, 1000):
        fill(store, min(1000, count - done), lambda i: message())
        while deliveries := claim(store, 1000):
            store.settle(
                Settle(items=[Settlement(delivery, Suspend(DAY, key="sleep:pause")) for delivery in deliveries])
            )


def claim_time(store: Store) -> float:
    """Return the seconds of a claim of ten ready tasks."""
    fill(store, 400, lambda i: message())
    return claims(store, 10)


def compare_with_dbos(tasks: int) -> None:
    """Print the tasks per second of both libraries, each with its producer and worker in one process."""
    ours, *theirs = alternate([partial(measure_rate, tasks) for measure_rate in (own_rate, *DBOS_WAYS.values())], 3)
    for name, rate in zip(DBOS_WAYS, theirs, strict=True):
        report(f"ten steps: DBOS {DBOS.version()}, {name}", NAMES["postgresql"], rate)
        report("ten steps: taskmq, relative to that", NAMES["postgresql"], ours, ratio=ours.over(rate))


def own_rate(tasks: int) -> float:
    """Return the tasks per second from the first enqueue to the last result."""
    with App(new_url("postgresql")) as app:

        @app.task(name="steps")
        def steps(value: int) -> None:
            for number in range(STEPS):
                current().checkpoint(f"step-{number}", int, number)

        def run(count: int) -> None:
            for handle in [steps.enqueue(value) for value in range(count)][::-1]:
                handle.result()

        with app.worker(concurrency=THREADS):
            run(THREADS)
            return tasks / seconds(partial(run, tasks))


def dbos_rate(mode: str, tasks: int) -> float:
    """Return the same for DBOS, on a new database of the same server."""
    sizes = {"TASKS": str(tasks), "THREADS": str(THREADS), "STEPS": str(STEPS)}
    environment = {**os.environ, **sizes, "URL": new_url("postgresql")}
    command = [DBOS.python(), "with_dbos.py", mode]
    done = subprocess.run(command, cwd=HERE, env=environment, check=True, stdout=subprocess.PIPE, text=True)
    return float(done.stdout.split()[-1])


DBOS_WAYS: dict[str, Callable[[int], float]] = {mode: partial(dbos_rate, mode) for mode in ("queued", "direct")}

if __name__ == "__main__":
    if sys.argv[1:2] == ["dbos"]:
        compare_with_dbos(int(sys.argv[2]) if sys.argv[2:] else 300)
    else:
        each_store(measure, 1_000_000)
