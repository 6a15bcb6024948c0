"""Replay a log of tasks in simulated time, and print the waits without partitions, with turns and with shared time.

The log is a CSV file with the columns arrival (seconds, or an ISO 8601 time), customer and duration (seconds). Without
a file, a day of 200 customers is generated. The *heavy* customers are the fewest who bring half of all work. A real
store chooses the tasks, for one worker that does not prefetch, so the results are the same on every machine.

python -m bench.customers.replay [LOG.csv] [--slots N] [--store NAME]
"""

import argparse
import heapq
import math
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from statistics import fmean
from typing import NamedTuple

from bench.support.stores import new_url
from taskmq import App, Partition, QueueConfig
from taskmq._model.message import Delivery
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq.cli.importer.reader import Reading, Row, RowError, read_rows
from taskmq.outcome import Ack
from taskmq.testing.clock import FakeClock

SECOND, DAY = 1_000_000, 86_400
MAX_ARRIVAL, MAX_DURATION = 100 * 365 * DAY, 30 * DAY
RULES = ("no partitions", "turns", "time")


class Entry(NamedTuple):
    """One task of a log. Times are in seconds."""

    arrival: float
    customer: str
    duration: float


def read_log(path: Path) -> list[Entry]:
    """Read a CSV file. Raise ValueError with the number of the first invalid line."""
    with path.open("rb") as file:
        try:
            table, rows = read_rows(file, Reading("csv"))
            assert table is not None
            if missing := [name for name in Entry._fields if name not in table.header]:
                raise RowError(1, f"the column {missing[0]} is missing; begin the file with arrival,customer,duration")
            if not (entries := [_parse_row(row) for row in rows]):
                raise RowError(1, "the log has no tasks; add a line for each task")
        except RowError as error:
            raise ValueError(f"{path}, {error}") from None
    return entries


def _parse_row(row: Row) -> Entry:
    try:
        return _parse_entry(row.values)
    except ValueError as error:
        raise RowError(row.line, str(error)) from None


def _parse_entry(row: Mapping[str, str]) -> Entry:
    if not row["customer"] or Partition(row["customer"]).ordered:
        raise ValueError(f"customer {row['customer']!r} must be a name that does not begin with '!'")
    return Entry(
        _parse_seconds(row, "arrival", MAX_ARRIVAL), row["customer"], _parse_seconds(row, "duration", MAX_DURATION)
    )


def _parse_seconds(row: Mapping[str, str], column: str, maximum: int) -> float:
    text = row[column]
    try:
        if column == "arrival" and ":" in text:
            moment = datetime.fromisoformat(text)
            seconds = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
        else:
            seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds <= maximum:
        raise ValueError(f"{column} {text[:40]!r} is invalid; write a number of seconds from 0 to {maximum:,}")
    return seconds


def generate_log() -> Iterator[Entry]:
    """Yield a day with a peak at noon. Customers differ in size and task duration, and some bursts are exports."""
    random = Random(1)
    for rank in range(1, 201):
        usual_duration = random.lognormvariate(1.3, 1)
        for _ in range(5 + 200 // rank):
            arrival, is_export = random.triangular(0, DAY), random.random() < 0.05
            for _ in range(min(2000 // rank, int(random.paretovariate(0.9)))):
                arrival += random.expovariate(2)
                duration = usual_duration * (20 if is_export else 1) * random.lognormvariate(0, 0.5)
                yield Entry(round(arrival, 3), f"customer-{rank}", round(duration, 3))


def replay(entries: Sequence[Entry], slots: int, rule: str, url: str = "memory://") -> list[tuple[Entry, float]]:
    """Return each task with its wait in seconds, in the order of the starts."""
    clock, task = FakeClock(), App("memory://").ref("job")
    arrivals = deque(sorted(entries, key=lambda entry: entry.arrival))
    now = arrivals[0].arrival
    waiting: dict[str, Entry] = {}
    running: list[tuple[float, str, float, Delivery]] = []
    waits = []
    with closing(open_store(url, clock=clock)) as store:
        store.configure_queues({"default": QueueConfig(share="time" if rule == "time" else None)}, overwrite=True)
        while arrivals or running:
            next_event_at = min(events[0][0] for events in (arrivals, running) if events)
            clock.advance(next_event_at - now)
            now = next_event_at
            while arrivals and arrivals[0].arrival == now:
                message = task.using(partition=None if rule == "no partitions" else arrivals[0].customer).message()
                waiting[message.id] = arrivals.popleft()
                store.enqueue(Enqueue(messages=[message]))
            while running and running[0][0] == now:
                _, _, duration, delivery = heapq.heappop(running)
                store.settle(Settle(items=[Settlement(delivery, Ack(), round(duration * SECOND))]))
            while waiting and len(running) < slots:
                claim = Claim(queues=["default"], limit=1, worker="replay", lease=2 * MAX_DURATION * SECOND)
                for delivery in store.claim(claim).deliveries:
                    entry = waiting.pop(delivery.id)
                    waits.append((entry, now - entry.arrival))
                    heapq.heappush(running, (now + entry.duration, delivery.id, entry.duration, delivery))
    return waits


def heavy_customers(entries: Sequence[Entry]) -> set[str]:
    """Return the fewest customers who together bring half of all work."""
    work = Counter[str]()
    for entry in entries:
        work[entry.customer] += round(entry.duration * SECOND)
    customers, remaining_work = set(), work.total() / 2
    for customer, amount in work.most_common():
        if remaining_work > 0:
            customers.add(customer)
            remaining_work -= amount
    return customers


def main() -> None:
    """Print the waits under each rule."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("log", nargs="?", type=Path)
    parser.add_argument("--slots", type=int, default=4)
    parser.add_argument("--store", default="memory", choices=("memory", "sqlite", "redis", "postgresql", "mariadb"))
    options = parser.parse_args()
    if options.slots < 1:
        parser.error(f"--slots must be at least 1, not {options.slots}")
    try:
        entries = read_log(options.log) if options.log else list(generate_log())
    except (OSError, ValueError) as error:
        parser.error(str(error))
    heavy, customer_count = heavy_customers(entries), len({entry.customer for entry in entries})
    print(f"{len(entries):,} tasks of {customer_count:,} customers ({len(heavy):,} heavy), {options.slots} slots")
    print(f"{'wait in seconds':<22}{'mean':>10}{'median':>10}{'99%':>10}")
    for rule in RULES:
        url = "memory://" if options.store == "memory" else new_url(options.store)
        starts = replay(entries, options.slots, rule, url)
        for group in ("light", "heavy"):
            if waits := sorted(wait for entry, wait in starts if (entry.customer in heavy) == (group == "heavy")):
                figures = fmean(waits), waits[len(waits) // 2], waits[len(waits) * 99 // 100]
                print(f"{rule:<16}{group:<6}" + "".join(f"{figure:>10,.1f}" for figure in figures), flush=True)


if __name__ == "__main__":
    main()
