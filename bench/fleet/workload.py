"""The tasks and the processes of a fleet, for the programs of all Python libraries.

A program is called with ``fill`` or ``run``, and with the fields of ``Fleet`` (runs.py), ``url`` and ``log`` as JSON.
Each customer has orders of three steps. In the shape "groups", each customer has one endless order instead.
"""

from __future__ import annotations

import ctypes
import gc
import itertools
import json
import os
import random
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator

CUSTOMERS, STEPS_PER_ORDER = 1000, 3
PR_SET_PDEATHSIG = 1
MAX_LAG = 0.5
"""The seconds by which a producer may fall behind before it omits enqueues."""
SETTINGS = json.loads(sys.argv[2])
_log = os.open(SETTINGS["log"], os.O_WRONLY | os.O_APPEND)


def record(event: str, *values: object) -> None:
    """Append an event to the log that all processes share."""
    os.write(_log, f"{event} {time.time()} {' '.join(map(str, values))}\n".encode())


def task_duration() -> float:
    """Return the seconds that a handler waits."""
    return random.uniform(0.05, 0.5)


def _steps(source: str, customers: range) -> Iterator[tuple[str, int]]:
    for cycle in itertools.count():
        for customer in customers:
            if SETTINGS["shape"] == "groups":
                yield f"{customer}-{source}", cycle
            else:
                yield from ((f"{customer}-{source}.{cycle}", step) for step in range(STEPS_PER_ORDER))


def backlog() -> list[tuple[str, int]]:
    """Return the order and the step of each task that is stored before the fleet starts."""
    return list(itertools.islice(_steps("backlog", range(CUSTOMERS)), SETTINGS["backlog"]))


def produce(number: int, enqueue: Callable[[str, int], object]) -> None:
    """Enqueue one task at a time at random moments, as a web process does."""
    steps = _steps(str(number), range(number, CUSTOMERS, SETTINGS["producers"]))
    enqueue(*next(steps))
    record("ready")
    while not os.path.exists(f"{SETTINGS['log']}.start"):
        time.sleep(0.1)
    enqueue_at = time.monotonic()
    warm_up_end = enqueue_at + SETTINGS["warm_up_time"]
    for order, step in steps:
        rate = (time.monotonic() < warm_up_end and SETTINGS["warm_up_rate"]) or SETTINGS["rate"]
        enqueue_at += random.expovariate(rate / SETTINGS["producers"])
        time.sleep(max(0, enqueue_at - time.monotonic()))
        began = time.monotonic()
        enqueue(order, step)
        record("enqueue", time.monotonic() - began)
        enqueue_at = max(enqueue_at, began - MAX_LAG)


def _begin_session() -> None:
    """Move this process to a new session, and let it die with its parent.

    Linux may divide the CPU time equally among sessions, and each backend of PostgreSQL is one. In a single session,
    the whole fleet would get the share of one backend.
    """
    os.setsid()
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def run_processes(run_worker: Callable[[int], None], run_producer: Callable[[int], None]) -> None:
    """Fork the workers and the producers, and return when one of them has failed."""
    gc.freeze()
    for run, count in ((run_worker, SETTINGS["workers"]), (run_producer, SETTINGS["producers"])):
        for number in range(count):
            if not os.fork():
                try:
                    _begin_session()
                    run(number)
                finally:
                    traceback.print_exc()
                    os._exit(1)
    os.wait()
