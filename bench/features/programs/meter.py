"""A program's settings, its requests to ``bench.features``, and its processes. This needs only the standard library.

TASKMQ_URL leads through the caller's proxy, and in the processes that a program starts, through the worker's.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

SETTINGS = json.loads(os.environ["BENCH_SETTINGS"])
SIZE: int = SETTINGS["size"]
TIMEOUT = 120.0
ENQUEUE_PAUSE = 0.004
_FINISHED_TASKS = Path("finished")


def is_wanted(row: str) -> bool:
    """Return whether the command line selects this row."""
    return not SETTINGS["rows"] or row.startswith(tuple(SETTINGS["rows"]))


def _request(message: object) -> None:
    print(json.dumps(message), flush=True)
    sys.stdin.readline()


@contextmanager
def measurement(row: str, count: int = 1) -> Iterator[dict[str, float]]:
    """Report the block's costs, divided by ``count``. The block can add its own figures to the dictionary."""
    figures: dict[str, float] = {}
    _request(None)
    yield figures
    _request([row, count, figures])


def until(condition: Callable[[], object]) -> None:
    """Wait until a condition holds."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT:g} s for {condition}")
        time.sleep(0.05)


@contextmanager
def background_process(command: str, **variables: str) -> Iterator[None]:
    """Run ``python -m`` with these arguments in the background."""
    environment = os.environ | {"TASKMQ_URL": SETTINGS["worker_url"]} | variables
    program, null = [sys.executable, "-m", *command.split()], subprocess.DEVNULL
    with subprocess.Popen(program, env=environment, stdin=null, stdout=null) as process:
        try:
            yield
        finally:
            process.terminate()
            process.wait(TIMEOUT)


def sale(lines: int = 3) -> dict[str, Any]:
    """Return a task's argument. With 700 lines, it has 55 KB."""
    line = {"price": "19.90", "added": "2027-01-04T10:00:00Z"}
    return {"email": "kim@example.org", "lines": [{"sku": f"sku-{n}", "count": n, **line} for n in range(lines)]}


def record_task() -> None:
    """Count a finished task."""
    with _FINISHED_TASKS.open("ab", buffering=0) as file:
        file.write(b".")


def finished_count() -> int:
    """Return the number of recorded tasks."""
    return _FINISHED_TASKS.stat().st_size if _FINISHED_TASKS.exists() else 0


def measure_arrivals(row: str, enqueue: Callable[[int, dict[str, Any]], object], lines: int = 3) -> None:
    """Measure tasks that arrive singly while a worker runs. Their handler must call ``record_task``."""
    argument = sale(lines)

    def run(count: int) -> None:
        expected_count = finished_count() + count
        for number in range(count):
            enqueue(number, argument)
            time.sleep(ENQUEUE_PAUSE)
        until(lambda: finished_count() >= expected_count)

    if is_wanted(row):
        run(20)
        with measurement(row, SIZE):
            run(SIZE)
