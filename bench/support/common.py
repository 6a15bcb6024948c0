"""Shared helpers of the benchmarks: tasks, store operations, alternating rounds and output."""

import statistics
import time
from collections.abc import Callable, Sequence

import msgspec

from bench.support.cpu import Rate
from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Limit, Partition
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq.outcome import Ack

ARGUMENT = "x" * 96
"""With its quotes and brackets, this makes 100 bytes of arguments."""
CLAIMS = 40
BODY = encode(Envelope(args=msgspec.Raw(msgspec.json.encode([ARGUMENT]))))

# ── tasks ────────────────────────────────────────────────────────────────────────────────────────────────────────────


def message(
    queue: str = "q", partition: str | None = None, delay: float | None = None, limit: Limit | None = None
) -> Message:
    """Return one task."""
    return Message(
        id=new_id(),
        queue=queue,
        handler="h",
        body=BODY,
        limit=limit,
        partition=Partition(partition) if partition else None,
        run_after=None if delay is None else Moment(round(delay * 1e6), relative=True),
    )


def fill(store: Store, count: int, make: Callable[[int], Message], batch: int = 1000) -> None:
    """Enqueue this many tasks."""
    for start in range(0, count, batch):
        store.enqueue(Enqueue(messages=[make(i) for i in range(start, min(start + batch, count))]))


def claim(store: Store, n: int, *queues: str) -> list[Delivery]:
    """Claim up to n tasks of these queues, or of ``q``."""
    return store.claim(Claim(queues=queues or ["q"], limit=n, worker="w", runs=False)).deliveries


def acknowledge(store: Store, deliveries: Sequence[Delivery]) -> None:
    """Acknowledge all these deliveries."""
    store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))


def work_off(store: Store, count: int, batch: int, *queues: str) -> float:
    """Return the tasks per second of claiming and settling this many tasks."""

    def all_of_them() -> None:
        for _ in range(0, count, batch):
            acknowledge(store, claim(store, batch, *queues))

    return count / seconds(all_of_them)


def claims(store: Store, n: int, *queues: str) -> float:
    """Return the median seconds of a claim of n tasks. The queue must hold enough tasks for all claims."""
    params = Claim(queues=queues or ["q"], limit=n, worker="w", runs=False)

    def time_claim() -> float:
        deliveries: list[Delivery] = []
        took = seconds(lambda: deliveries.extend(store.claim(params).deliveries))
        assert len(deliveries) == n, f"claimed {len(deliveries)} of {n}"
        acknowledge(store, deliveries)
        return took

    return statistics.median(time_claim() for _ in range(CLAIMS))


# ── rounds ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def seconds(call: Callable[[], object]) -> float:
    """Return the duration of a call."""
    start = time.perf_counter()
    call()
    return time.perf_counter() - start


class Median(float):
    """The median of several rounds. The rounds are kept, so that their spread can be reported."""

    rounds: Sequence[float]

    def __new__(cls, rounds: Sequence[float]) -> Median:
        median = super().__new__(cls, statistics.median(rounds))
        median.rounds = rounds
        return median

    def over(self, other: Median) -> Median:
        """Return the ratio to another measurement whose rounds alternated with these, round by round."""
        return Median([ours / theirs for ours, theirs in zip(self.rounds, other.rounds, strict=True)])

    def spread(self) -> tuple[float, float]:
        """Return the lowest and the highest round, or the 1st and the 99th percentile of many rounds."""
        ordered = sorted(self.rounds)
        outermost = len(ordered) // 100
        return ordered[outermost], ordered[-1 - outermost]


def alternate(sides: Sequence[Callable[[], float]], rounds: int) -> list[Median]:
    """Measure each side. The sides alternate, so that a change in the machine's speed affects all of them."""
    figures = [[side() for side in sides] for _ in range(rounds)]
    return [Median(side) for side in zip(*figures, strict=True)]


# ── what is printed ──────────────────────────────────────────────────────────────────────────────────────────────────


def rate(value: float) -> str:
    """Format a rate per second."""
    return f"{value:,.0f}/s"


def duration(value: float) -> str:
    """Format a number of seconds."""
    for unit, size in (("s", 1.0), ("ms", 1e-3)):
        if value >= size:
            return f"{value / size:.3g} {unit}"
    return f"{value * 1e6:.0f} µs"


def memory(value: float) -> str:
    """Format a number of bytes."""
    for unit, size in (("MiB", 2**20), ("KiB", 2**10)):
        if value >= size:
            return f"{value / size:.3g} {unit}"
    return f"{value:.0f} B"


def percent(value: float) -> str:
    """Format a share as a percentage."""
    return f"{value * 100:.2g} %"


def times(value: float) -> str:
    """Format a ratio."""
    return f"{value:.0f} ×" if value >= 10 else f"{value:.2f} ×" if value >= 0.1 else f"{value:.3f} ×"


Format = Callable[[float], str]


def report(
    row: str, column: str, figure: Median, format_figure: Format = rate, ratio: Median | None = None, remark: str = ""
) -> None:
    """Print a cell of a table in ``bench/results.md``: its row, its column, the figure and its spread.

    ``ratio`` is relative to the other side of a comparison. If it is given, the spread is that of the ratio.
    If the rounds are ``Rate`` objects, the CPU time of a task follows.
    """
    cpu_times = [value.cpu_time for value in figure.rounds if isinstance(value, Rate)]
    cpu_text = f"{duration(statistics.median(cpu_times))} CPU" if cpu_times else ""
    text = ", ".join(filter(None, [format_figure(figure), "" if ratio is None else times(ratio), cpu_text, remark]))
    measured, unit = (figure, format_figure) if ratio is None else (ratio, times)
    low, high = map(unit, measured.spread())
    spread = f"{low.removesuffix(high.lstrip('0123456789.,'))} to {high}" if len(measured.rounds) > 1 else ""
    print(f"| {row:<60} | {column:<13} | {text:<20} | {spread:<24} |", flush=True)
