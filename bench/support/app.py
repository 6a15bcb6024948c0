"""The app whose workers are measured: ``taskmq worker bench.support.app``, with the store in URL.

The handlers do nothing, except that each task whose number is a multiple of EVERY prints its number and start time.
"""

import os
import time

from taskmq import App, current

app = App(os.environ["URL"])
EVERY = int(os.environ["EVERY"])


def _note(number: int) -> None:
    if number % EVERY == 0:
        os.write(1, f"{number} {time.monotonic()}\n".encode())


@app.task(name="noop", queue="q")
def noop(number: int) -> None:
    """Do nothing, in a thread or a process."""
    _note(number)


@app.task(name="unserved", queue="other")
def unserved(number: int) -> None:
    """Stay in a queue that the measured workers do not serve."""


@app.task(name="padded", queue="q")
def padded(number: int, padding: str) -> None:
    """Do nothing with an argument of a typical size."""
    _note(number)


@app.task(name="add_cost", queue="q")
def add_cost(number: int, cost: int) -> None:
    """Charge a cost to the task's customer and limit."""
    current().add_cost(cost)
    _note(number)


@app.task(name="anoop", queue="q")
async def anoop(number: int) -> None:
    """Do nothing, in the pool ``asyncio``."""
    _note(number)


@app.task(name="busy", queue="q")
def busy(length: float) -> None:
    """Compute for ``length`` seconds, or sleep if ``length`` is more than a millisecond."""
    if length > 0.001:
        time.sleep(length)
    else:
        end = time.perf_counter() + length
        while time.perf_counter() < end:
            pass
