"""Enqueue and run plain tasks according to commands on standard input. ``plain.py`` measures this program.

The program runs with the taskmq of any checkout, so it uses only features that every version has.

    python plain_task.py URL    then: enqueue N | fill N | work | backlog
"""

import gc
import subprocess
import sys
from collections.abc import Callable

from taskmq import App

ARGUMENT = "x" * 96


def main(url: str) -> None:
    """Execute each command, and respond with an empty line."""
    if url.startswith(("postgresql:", "mariadb:")):
        subprocess.run(
            [sys.executable, "-Pm", "taskmq", "migrate", "up", "--url", url], check=True, capture_output=True
        )
    app = App(url)

    @app.task(name="noop", queue="q")
    def noop(text: str) -> None:
        pass

    def enqueue(count: int) -> None:
        for _ in range(count):
            noop.enqueue(ARGUMENT)

    def fill(count: int) -> None:
        app.enqueue_many([noop.message(ARGUMENT) for _ in range(count)])
        gc.collect()  # otherwise the collector runs in a random phase

    def work() -> None:
        with app.worker(queues=["q"], pool="threads", concurrency=8, prefetch=256) as worker:
            worker.drain()

    # Under valgrind everything takes fifty times as long, and threads would interrupt each other fifty times as often.
    sys.setswitchinterval(0.25)
    operations: dict[str, Callable[..., None]] = {"enqueue": enqueue, "fill": fill, "work": work, "backlog": work}
    for line in sys.stdin:
        operation, *counts = line.split()
        operations[operation](*map(int, counts))
        print(flush=True)
    app.close()


if __name__ == "__main__":
    main(sys.argv[1])
