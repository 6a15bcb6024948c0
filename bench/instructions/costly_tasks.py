"""Run steps and encrypted tasks according to commands on standard input. ``feature_costs.py`` measures this program.

The program runs with the taskmq of any checkout from version 1.1 on.

    python costly_tasks.py URL    then: step N | async-step N | encrypted N
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from typing import Annotated

from taskmq import App, Encrypted, current

ARGUMENT = "x" * 96


def main(url: str) -> None:
    """Execute each command, and respond with an empty line."""
    app = App(url, encryption_keys=["k" * 43 + "="], lease="1h")

    def double(number: int) -> int:
        return 2 * number

    async def double_async(number: int) -> int:
        return 2 * number

    @app.task(name="steps")
    def steps(count: int) -> None:
        for number in range(count):
            current().checkpoint(f"step-{number}", double, number)

    @app.task(name="async-steps")
    async def async_steps(count: int) -> None:
        for number in range(count):
            await current().acheckpoint(f"step-{number}", double_async, number)

    @app.task(name="echo")
    def echo(text: Annotated[str, Encrypted]) -> Annotated[str, Encrypted]:
        return text

    def work() -> None:
        with app.worker(pool="threads", concurrency=1, prefetch=256) as worker:
            worker.drain()

    def run_encrypted(count: int) -> None:
        handles = [echo.enqueue(ARGUMENT) for _ in range(count)]
        work()
        assert all(handle.result() == ARGUMENT for handle in handles)

    def run_steps(enqueue: Callable[[int], object], count: int) -> None:
        enqueue(count)
        work()

    sys.setswitchinterval(0.25)  # as in plain_task.py
    gc.disable()  # otherwise the collector runs in a random phase
    for line in sys.stdin:
        operation, count = line.split()
        if operation == "encrypted":
            run_encrypted(int(count))
        else:
            run_steps((steps if operation == "step" else async_steps).enqueue, int(count))
        print(flush=True)
    app.close()


if __name__ == "__main__":
    main(sys.argv[1])
