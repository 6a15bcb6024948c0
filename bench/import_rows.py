"""Measure a file import, relative to a program that enqueues the same keyed tasks with ``enqueue_many``.

Each side runs in a separate process, so that its peak memory can be measured.

python -m bench.import_rows [STORE…] [ROWS]
"""

from __future__ import annotations

import csv
import hashlib
import os
import resource
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

from bench.common import Median, memory, report, seconds
from bench.stores import NAMES, each_store, new_url
from taskmq import App
from taskmq.cli.main import cli

ROUNDS = 3
BATCH = 1000
HEADER = ("account", "amount", "count", "note")
T = TypeVar("T", bound=float)
NOTE = "a note, as long as people write them"

app = App(os.environ.get("URL", "memory://"), defaults="1.3")


@app.task(name="pay")
def pay(account: str, amount: float, count: int, note: str) -> None:
    """The handler of each row."""


class Side(NamedTuple, Generic[T]):
    """Rows per second, rows per second of CPU time, and the peak memory of the process in bytes."""

    rate: T
    worked: T
    peak: T


def row(number: int) -> tuple[str, float, int, str]:
    """Return the cells of one row."""
    return f"account-{number % 5000}", number * 1.25, number, NOTE


def key(number: int) -> str:
    """Return a key that is unrelated to the row order, like the import's. Such keys cost a database more."""
    return f"row:{hashlib.blake2b(b'%d' % number, digest_size=16).hexdigest()}"


def publish(count: int) -> None:
    """Enqueue the rows from memory, as an application would."""
    for start in range(0, count, BATCH):
        numbers = range(start, min(start + BATCH, count))
        app.enqueue_many([pay.using(key=key(n), key_ttl="30d").message(*row(n)) for n in numbers])


def import_file(path: str) -> None:
    """Import the rows as the command does."""
    cli(["enqueue", "pay", "--app", "bench.import_rows", "--from", path], standalone_mode=False)


def side(call: Callable[[], None], count: int) -> Side[float]:
    """Measure one side in this process."""
    before = time.process_time()
    took = seconds(call)
    return Side(
        count / took, count / (time.process_time() - before), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    )


def apart(store: str, call: Callable[[], None], count: int) -> Side[float]:
    """Measure one side in a new process, with an empty store."""
    os.environ["URL"] = new_url(store)
    with ProcessPoolExecutor(1, get_context("spawn")) as process:
        return process.submit(side, call, count).result()


def measure(store: str, count: int) -> None:
    """Measure both sides in alternating rounds."""
    with tempfile.TemporaryDirectory(prefix="taskmq-bench-") as folder:
        path = Path(folder, "rows.csv")
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([HEADER, *map(row, range(count))])
        rounds = [
            (apart(store, partial(publish, count), count), apart(store, partial(import_file, str(path)), count))
            for _ in range(ROUNDS)
        ]
    published, imported = (Side(*map(Median, zip(*sides, strict=True))) for sides in zip(*rounds, strict=True))
    baseline = "relative to `enqueue_many()` with keys"
    for label, ours, theirs in (
        (f"rows of a file, {baseline}", imported.rate, published.rate),
        (f"the same in a second of processor time, {baseline}", imported.worked, published.worked),
    ):
        report(label, NAMES[store], ours, ratio=ours.over(theirs))
    report("memory of the import, at most", NAMES[store], imported.peak, memory)


if __name__ == "__main__":
    each_store(measure, 100_000)
