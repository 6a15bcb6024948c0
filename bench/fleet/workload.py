"""The tasks and the processes of a fleet, for the programs of all Python libraries.

A program is called with ``fill`` or ``run``, and with the fields of ``Fleet`` (runs.py), ``url`` and ``log`` as JSON.
Each customer has orders of three steps. In the shape "groups", each customer has one endless order instead.
"""

import asyncio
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
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

CUSTOMERS, STEPS_PER_ORDER = 1000, 3
PR_SET_PDEATHSIG = 1
COROUTINES_PER_PROCESS = 100
MAX_LAG = 0.5
"""The seconds by which a producer may fall behind before it omits enqueues."""
SETTINGS = json.loads(sys.argv[2])
_log = os.open(SETTINGS["log"], os.O_WRONLY | os.O_APPEND)


def record(event: str, *values: object) -> None:
    """Append an event to the log that all processes share."""
    os.write(_log, f"{event} {time.time()} {' '.join(map(str, values))}\n".encode())


def task_duration() -> float:
    """Return the seconds that a handler waits."""
    return random.uniform(0.1, 1) * float(SETTINGS["max_handler_time"])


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


def _steps_of(producer: int) -> Iterator[tuple[str, int]]:
    return _steps(str(producer), range(producer, CUSTOMERS, SETTINGS["producers"]))


def _has_started() -> bool:
    return os.path.exists(f"{SETTINGS['log']}.start")


def _pauses() -> Iterator[float]:
    """Yield the seconds until each next enqueue of a producer."""
    enqueue_at = time.monotonic()
    warm_up_end = enqueue_at + SETTINGS["warm_up_time"]
    while True:
        now = time.monotonic()
        rate = (now < warm_up_end and SETTINGS["warm_up_rate"]) or SETTINGS["rate"]
        enqueue_at = max(enqueue_at, now - MAX_LAG) + random.expovariate(rate / SETTINGS["producers"])
        yield max(0, enqueue_at - now)


def produce(number: int, enqueue: Callable[[str, int], object], *rejections: type[Exception]) -> None:
    """Enqueue one task at a time at random moments, as a web process does. A rejected task is offered again."""
    steps = _steps_of(number)
    enqueue(*next(steps))
    step = next(steps)
    record("ready")
    while not _has_started():
        time.sleep(0.1)
    for pause in _pauses():
        time.sleep(pause)
        began = time.monotonic()
        with suppress(*rejections):
            enqueue(*step)
            step = next(steps)
        record("enqueue", time.monotonic() - began)


async def aproduce(first_number: int, enqueue: Callable[[str, int], Awaitable[object]]) -> None:
    """Run the producers of one process as coroutines."""

    async def run_producer(number: int) -> None:
        steps = _steps_of(number)
        await enqueue(*next(steps))
        record("ready")
        while not _has_started():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        for pause in _pauses():
            if pause:
                await asyncio.sleep(pause)
            began = time.monotonic()
            await enqueue(*next(steps))
            record("enqueue", time.monotonic() - began)

    await asyncio.gather(*map(run_producer, range(first_number, SETTINGS["producers"])[:COROUTINES_PER_PROCESS]))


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
    producers = range(0, SETTINGS["producers"], COROUTINES_PER_PROCESS if SETTINGS["is_async"] else 1)
    roles = (("worker", run_worker, range(SETTINGS["workers"])), ("producer", run_producer, producers))
    for role, run, numbers in roles:
        for number in numbers:
            if not os.fork():
                try:
                    _begin_session()
                    record("process", role, os.getpid())
                    run(number)
                finally:
                    traceback.print_exc()
                    os._exit(1)
    os.wait()
