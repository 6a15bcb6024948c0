"""Run one fleet, and evaluate its log."""

from __future__ import annotations

import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from bench.fleet.network import Network

START_TIMEOUT = 120.0
KEPT_UP_SHARE = 0.9
"""A run is an overload if the workers start less than this share of the offered tasks."""


class Fleet(NamedTuple):
    """A workload. ``rate`` is the tasks that all producers offer each second, and ``limit`` is that of a customer.

    The first ``warm_up_time`` seconds are not measured. ``warm_up_rate`` replaces ``rate`` during that time.
    """

    shape: str = "customers"
    workers: int = 16
    slots: int = 8
    producers: int = 16
    rate: int = 250
    backlog: int = 150
    round_trip: float = 0.001
    limit: int = 2
    warm_up_time: float = 5.0
    warm_up_rate: int | None = None


class Program(NamedTuple):
    """A library's program (workload.py)."""

    name: str
    command: Sequence[str]
    environment: Mapping[str, str]


class Figures(NamedTuple):
    """The results of a run. ``claim_rate`` counts the claims that settle nothing."""

    throughput: float
    enqueue_time: float
    enqueue_rate: float
    claim_rate: float
    round_trips_per_task: float
    is_overload: bool


def run_fleet(program: Program, url: str, fleet: Fleet, seconds: float) -> Figures:
    """Run a fleet on an empty store. Raise RuntimeError if it fails, or violates an order or a limit."""
    with ExitStack() as stack:
        log = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="taskmq-fleet-"))) / "events"
        log.touch()
        has_proxy = not url.startswith("sqlite")
        network = stack.enter_context(closing(Network(url))) if has_proxy else None
        settings = json.dumps({**fleet._asdict(), "url": network.url if network else url, "log": str(log)})
        environment = {**os.environ, **program.environment}
        subprocess.run([*program.command, "fill", settings], env=environment, check=True)
        with subprocess.Popen([*program.command, "run", settings], env=environment, start_new_session=True) as process:
            try:
                _wait_for_events(process, log, "ready", fleet.workers + fleet.producers)
                _wait_for_events(process, log, "end", min(fleet.backlog, fleet.workers * fleet.slots))
                if network:
                    network.delay = fleet.round_trip
                log.with_suffix(".start").touch()
                time.sleep(fleet.warm_up_time)
                began, earlier_round_trips = time.time(), network.round_trips if network else 0
                time.sleep(seconds)
                round_trips = network.round_trips - earlier_round_trips if network else 0
                if process.poll() is not None:
                    raise RuntimeError(f"a process of {program.name} has failed; see its output above")
            finally:
                os.killpg(process.pid, signal.SIGKILL)
        events = [line.split() for line in log.read_text().splitlines()]
    if violations := count_violations(events, fleet):
        raise RuntimeError(f"{program.name} has run tasks wrongly: {dict(violations)}")
    measured_events = [event for event in events if 0 <= float(event[1]) - began < seconds]
    return _figures(measured_events, fleet, seconds, round_trips)


def _wait_for_events(process: subprocess.Popen[bytes], log: Path, event: str, count: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while log.read_text().count(f"{event} ") < count:
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError("the fleet has not started; see its output above")
        time.sleep(0.1)


def _figures(events: Sequence[Sequence[str]], fleet: Fleet, seconds: float, round_trips: int) -> Figures:
    counts = Counter(event[0] for event in events)
    return Figures(
        throughput=counts["start"] / seconds,
        enqueue_time=statistics.median([float(event[2]) for event in events if event[0] == "enqueue"] or [seconds]),
        enqueue_rate=counts["enqueue"] / seconds,
        claim_rate=counts["claim"] / seconds,
        round_trips_per_task=round_trips / max(1, counts["start"]),
        is_overload=fleet.producers > 0 and counts["start"] / seconds < KEPT_UP_SHARE * fleet.rate,
    )


def count_violations(events: Sequence[Sequence[str]], fleet: Fleet) -> Counter[str]:
    """Count repeated starts, steps that start before their predecessor has ended, and exceeded limits."""
    violations, running_counts = Counter[str](), Counter[str]()
    last_events: dict[tuple[str, int], str] = {}
    has_limit = fleet.shape == "customers"
    for kind, _, order, step in (event for event in events if event[0] in ("start", "end")):
        customer, number = order.partition("-")[0], int(step)
        running_counts[customer] += 1 if kind == "start" else -1
        if kind == "start":
            is_early = number > 0 and last_events.get((order, number - 1)) != "end"
            violations["repeated"] += (order, number) in last_events
            violations["out of order"] += fleet.shape != "plain" and is_early
            violations["above the limit"] += has_limit and running_counts[customer] > fleet.limit
        last_events[order, number] = kind
    return +violations
