"""What the programs of the peers share; each of them runs in its own environment, with TASKS, URL and MARKS set.

``publish()`` of each publishes in the way that the command line names and prints the tasks a second:

single   one after the other
flushed  the same on SQLite with synchronous=FULL
hundred  by a hundred, as its documentation says; where there is nothing of the kind, one by one, or a hundred
         coroutines at once
fill     the same with the numbers of the tasks as their arguments: what a worker is measured with
"""

# mypy: ignore-errors
from __future__ import annotations

import asyncio
import os
import sys
import time

URL = os.environ["URL"]
TASKS = int(os.environ["TASKS"])
ARGUMENT = "x" * 96
WARM = 50
FLUSHED = sys.argv[1:] == ["flushed"]


def mark(number):
    """Note when the tenth part of the tasks, and all of them, have been started."""
    if number in (TASKS // 10, TASKS - 1):
        with open(os.environ["MARKS"], "a") as file:
            file.write(f"{time.monotonic()}\n")


def threads(send, hundred=None):
    """Publish with ``send(value)``, and by a hundred with ``hundred(values)``."""

    def one_by_one(values):
        for value in values:
            send(value)

    by_hundred = hundred or one_by_one

    def parts(values):
        for start in range(0, len(values), 100):
            by_hundred(values[start : start + 100])

    if sys.argv[1] == "fill":
        return parts(range(TASKS))
    way = parts if sys.argv[1] == "hundred" else one_by_one
    way([ARGUMENT] * WARM)
    begun = time.perf_counter()
    way([ARGUMENT] * TASKS)
    return print(TASKS / (time.perf_counter() - begun))


def coroutines(send, start, hundred=None):
    """The same with coroutine functions; ``start()`` is awaited before."""

    async def one_by_one(values):
        for value in values:
            await send(value)

    async def at_once(values):
        await asyncio.gather(*map(send, values))

    by_hundred = hundred or at_once

    async def parts(values):
        for begin in range(0, len(values), 100):
            await by_hundred(values[begin : begin + 100])

    async def main():
        await start()
        if sys.argv[1] == "fill":
            return await parts(range(TASKS))
        way = one_by_one if sys.argv[1] == "single" else parts
        await way([ARGUMENT] * WARM)
        begun = time.perf_counter()
        await way([ARGUMENT] * TASKS)
        return print(TASKS / (time.perf_counter() - begun))

    asyncio.run(main())
