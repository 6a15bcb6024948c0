"""Compare taskmq's Redis scripts with those of the source library, using the table of that library's article.

Both use the same server, the same kind of connection and 100 bytes of arguments. The source library acknowledges each
task with a separate call, as its consumer does. taskmq settles and claims in one round trip, as its worker does. The
last row has ordered partitions of one task each.

    python -m bench.redis_source CHECKOUT [TASKS]

``CHECKOUT`` is a folder with ``scripts.go`` of Rinsvent/smart-redis-queue at its first commit, d4a1911; later ones take
other arguments.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from bench.common import alternate, fill, message, report, seconds
from bench.crowd import Work, together
from bench.source_library import SourceLibrary
from bench.stores import redis_of
from taskmq.outcome import Ack
from taskmq.transport.base import Reserve, Settle, Settlement
from taskmq.transport.registry import open_store

ROUNDS = 3
PARTITIONS = 10_000


class Side(Protocol):
    """One of the two libraries."""

    def fill(self, partitions: Sequence[str], batch: int = ...) -> None:
        """Enqueue a task for each of these partitions. An empty code means no partition."""

    def work_off(self, prefetch: int, count: int | None = None) -> int:
        """Claim and acknowledge this many tasks, or all, and return their number."""


class Ours:
    """A taskmq store."""

    def __init__(self, url: str) -> None:
        self._store = open_store(url)

    def fill(self, partitions: Sequence[str], batch: int = 1000) -> None:
        fill(self._store, len(partitions), lambda i: message(partition=partitions[i]), batch)

    def work_off(self, prefetch: int, count: int | None = None) -> int:
        reserve, ack = Reserve(queues=["q"], limit=prefetch, worker="w", runs=False), Ack()
        done, deliveries = 0, self._store.reserve(reserve).deliveries
        while deliveries and (count is None or done < count):
            done += len(deliveries)
            settle = Settle(items=[Settlement(delivery, ack) for delivery in deliveries])
            deliveries = self._store.settle_and_reserve(settle, reserve)[1].deliveries
        return done


def opened(url: str, checkout: Path | None) -> Side:
    """Return the source library with the scripts of this checkout, or taskmq."""
    return SourceLibrary(url, checkout, str(time.monotonic())) if checkout else Ours(url)


def worker(url: str, checkout: Path | None) -> Work:
    """Prepare one of several processes that claim five tasks at a time until none is left."""
    side = opened(url, checkout)
    side.work_off(1)
    return lambda: side.work_off(5)


class Comparison:
    """Measures both libraries on one server, in alternating rounds."""

    def __init__(self, checkout: Path) -> None:
        self._url = redis_of().server.url()
        self._checkouts = (None, checkout)

    def row(self, name: str, measure: Any, *arguments: int) -> None:
        """Print a row."""
        ours, theirs = alternate([partial(measure, checkout, *arguments) for checkout in self._checkouts], ROUNDS)
        report(name, "taskmq", ours, ratio=ours.over(theirs))

    def publish(self, checkout: Path | None, tasks: int, batch: int) -> float:
        """Return the tasks per second."""
        redis_of().empty()
        side = opened(self._url, checkout)
        return tasks / seconds(lambda: side.fill([""] * tasks, batch))

    def get(self, checkout: Path | None, tasks: int, prefetch: int, partitions: int = 0) -> float:
        """Return the tasks per second, without a partition or in this many ordered partitions."""
        redis_of().empty()
        side = opened(self._url, checkout)
        side.fill([f"!{i}" for i in range(partitions)] or [""] * tasks)
        return tasks / seconds(lambda: side.work_off(prefetch, tasks))

    def processes(self, checkout: Path | None, tasks: int, count: int) -> float:
        """Return the total tasks per second of this many processes."""
        redis_of().empty()
        side = opened(self._url, checkout)
        return together(count, worker, (self._url, checkout), lambda: side.fill([""] * tasks))


def main(checkout: Path, tasks: int) -> None:
    """Print the article's rows, and one for ordered partitions."""
    compare = Comparison(checkout)
    for batch in (1, 10, 100):
        compare.row(f"publish by {batch}", compare.publish, tasks if batch > 1 else tasks // 4, batch)
    for prefetch in (1, 5):
        compare.row(f"get and acknowledge, prefetch {prefetch}", compare.get, tasks // 2, prefetch)
    for count in (2, 8):
        compare.row(f"{count} workers, prefetch 5", compare.processes, tasks, count)
    compare.row(f"{PARTITIONS:,} ordered partitions, prefetch 5", compare.get, 200, 5, PARTITIONS)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("give the path of a folder with scripts.go of Rinsvent/smart-redis-queue")
    main(Path(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 20_000)
