"""Shared code of the peers' programs. Each runs in its own environment, with TASKS, URL and MARKS set.

Each program's ``publish()`` enqueues in the mode that the command line names, and prints the tasks per second.
It prints an empty line when the measured time begins, and exits when its input has ended. The modes are:

single   one task at a time
flushed  like single, on SQLite with synchronous=FULL
hundred  in batches of 100; a library without a batch call uses a loop or 100 concurrent coroutines
fill     like hundred, with each task's number as its argument; this fills the queue for a worker
"""

# mypy: ignore-errors

import asyncio
import os
import sys
import time
from contextlib import contextmanager

URL = os.environ["URL"]
TASKS = int(os.environ["TASKS"])
ARGUMENT = "x" * 96
WARM = 50
FLUSHED = sys.argv[1:] == ["flushed"]


def mark(number):
    """Record when a tenth of the tasks, and all of them, have started."""
    if number in (TASKS // 10, TASKS - 1):
        with open(os.environ["MARKS"], "a") as file:
            file.write(f"{time.monotonic()}\n")


@contextmanager
def timed():
    """Print the rate of the block's tasks."""
    print(flush=True)
    begun = time.perf_counter()
    yield
    print(TASKS / (time.perf_counter() - begun), flush=True)
    sys.stdin.read()


def threads(send, hundred=None):
    """Enqueue singly with ``send(value)``, or in batches of 100 with ``hundred(values)``."""

    def one_by_one(values):
        for value in values:
            send(value)

    by_hundred = hundred or one_by_one

    def parts(values):
        for start in range(0, len(values), 100):
            by_hundred(values[start : start + 100])

    if sys.argv[1] == "fill":
        return parts(range(TASKS))
    enqueue_all = parts if sys.argv[1] == "hundred" else one_by_one
    enqueue_all([ARGUMENT] * WARM)
    with timed():
        return enqueue_all([ARGUMENT] * TASKS)


def coroutines(send, start, hundred=None):
    """Enqueue with coroutine functions, after awaiting ``start()``."""

    async def one_by_one(values):
        for value in values:
            await send(value)

    async def concurrently(values):
        await asyncio.gather(*map(send, values))

    by_hundred = hundred or concurrently

    async def parts(values):
        for begin in range(0, len(values), 100):
            await by_hundred(values[begin : begin + 100])

    async def main():
        await start()
        if sys.argv[1] == "fill":
            return await parts(range(TASKS))
        enqueue_all = one_by_one if sys.argv[1] == "single" else parts
        await enqueue_all([ARGUMENT] * WARM)
        with timed():
            return await enqueue_all([ARGUMENT] * TASKS)

    asyncio.run(main())
