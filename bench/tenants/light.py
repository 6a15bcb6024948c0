"""Measure a light application that shares a server with one that submits more than the server can handle.

The flood also takes CPU time from the light application's clients, which in production run on other machines. The
baseline therefore sends the same flood to another server with a separate database. The remaining difference is the cost
of sharing a server.
"""

import statistics

from bench.server.latency import waits
from bench.server.served import Served
from bench.support.common import Median, duration, report
from bench.tenants.flood import Flood

RATE, ROUNDS = 50.0, 5


def during_a_flood(at: Served, elsewhere: Served, tasks: int) -> None:
    """Measure the time from submit to start with and without the flood, and the flood's throughput."""
    alone: list[tuple[float, float]] = []
    during_flood: list[tuple[float, float]] = []
    free: list[float] = []
    yielding: list[float] = []
    with at.client() as api:
        for _ in range(ROUNDS):
            for flooded, samples, rates in ((elsewhere, alone, free), (at, during_flood, yielding)):
                with Flood(flooded, "flood") as flood:
                    samples.append(_quantiles(waits(api, tasks, RATE)))
                rates.append(flood.rate)
    for number, name in enumerate(("median", "99th percentile")):
        quiet, busy = (Median([quantiles[number] for quantiles in side]) for side in (alone, during_flood))
        label = f"a light application's time to start during a flood, {name}, relative to being alone"
        report(label, at.name, busy, duration, busy.over(quiet))
    shared = Median(yielding)
    report(
        "throughput of the flooding application, relative to having the server to itself",
        at.name,
        shared,
        ratio=shared.over(Median(free)),
    )


def _quantiles(wait_times: list[float]) -> tuple[float, float]:
    return statistics.median(wait_times), statistics.quantiles(wait_times, n=100)[98]
