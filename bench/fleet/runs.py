"""Run one fleet, and evaluate its log."""

import json
import os
import re
import signal
import statistics
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

from bench.fleet.network import Network
from bench.support.bottlenecks import BottleneckError
from bench.support.cpu import tree_cpu_time

START_TIMEOUT = 120.0
KEPT_UP_SHARE = 0.9
"""A run is an overload if the workers start less than this share of the offered tasks."""

Processes = Sequence[Sequence[Any]]
"""The role and the id of each process."""


class Fleet(NamedTuple):
    """A workload. ``rate`` is the tasks that all producers offer each second, and ``limit`` is that of a customer.

    The first ``warm_up_time`` seconds are not measured. ``warm_up_rate`` replaces ``rate`` during that time.
    A handler sleeps for a tenth of ``max_handler_time`` up to all of it. Without a ``round_trip``, there is no proxy.
    ``is_async`` makes the producers and the handlers coroutines. With ``max_queued``, a blocking producer offers a
    rejected task again at its next turn, and each call counts as an enqueue.
    """

    shape: str = "customers"
    workers: int = 16
    slots: int = 8
    producers: int = 16
    rate: int = 250
    backlog: int = 150
    round_trip: float = 0.001
    limit: int = 2
    warm_up_time: float = 3.0
    warm_up_rate: int | None = None
    max_handler_time: float = 0.5
    is_async: bool = False
    max_queued: int | None = None

    @property
    def mean_handler_time(self) -> float:
        """The mean seconds that a handler sleeps."""
        return 0.55 * self.max_handler_time


class Program(NamedTuple):
    """A library's program (workload.py)."""

    name: str
    command: Sequence[str]
    environment: Mapping[str, str]


class Figures(NamedTuple):
    """The results of a run. ``claim_rate`` counts the claims that settle nothing.

    ``cpu_time`` is that of one task in the producers, the workers and the store. ``proxy_share`` is a share of a core.
    On PostgreSQL, ``arrival_time`` is the CPU time of a call in taskmq's producers and their connections, and
    ``start_time`` that of a task in the workers and theirs.
    """

    throughput: float
    enqueue_time: float
    enqueue_rate: float
    claim_rate: float
    round_trips_per_task: float
    is_overload: bool
    cpu_time: float = 0.0
    proxy_share: float = 0.0
    arrival_time: float = 0.0
    start_time: float = 0.0

    @property
    def lacks_tasks(self) -> bool:
        """Whether the producers fell behind the offered rate, while the workers kept up with them."""
        return self.is_overload and self.throughput >= KEPT_UP_SHARE * self.enqueue_rate


def run_fleet(
    program: Program,
    url: str,
    fleet: Fleet,
    seconds: float,
    server_pid: int | None,
    backends: Callable[[], Processes] = list,
) -> Figures:
    """Run a fleet on an empty store. Raise RuntimeError if it fails, or violates an order or a limit.

    ``backends`` returns the server's processes, each with the role of its client.
    """
    with ExitStack() as stack:
        log = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="taskmq-fleet-"))) / "events"
        log.touch()
        has_proxy = fleet.round_trip > 0 and not url.startswith("sqlite")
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
                pids = [process.pid, *filter(None, [server_pid])]
                earlier_times = _cpu_times_by_role(log, backends())
                began, *earlier_costs = _read_meters(pids, network)
                time.sleep(seconds)
                ended, *costs = _read_meters(pids, network)
                role_times = _cpu_times_by_role(log, backends()) - earlier_times
                if process.poll() is not None:
                    raise RuntimeError(f"a process of {program.name} has failed; see its output above")
            finally:
                os.killpg(process.pid, signal.SIGKILL)
        events = [line.split() for line in log.read_text().splitlines()]
    if violations := count_violations(events, fleet):
        raise RuntimeError(f"{program.name} has run tasks wrongly: {dict(violations)}")
    if not fleet.producers and 1 < fleet.backlog <= sum(event[0] == "start" for event in events):
        raise BottleneckError(f"the backlog of {fleet.backlog:,} tasks has run out; use a larger one")
    seconds = ended - began
    round_trips, cpu_time, proxy_time = (cost - earlier for cost, earlier in zip(costs, earlier_costs, strict=True))
    measured_events = [event for event in events if began <= float(event[1]) < ended]
    figures = _figures(measured_events, fleet, seconds, round_trips)
    starts = max(1, figures.throughput * seconds)
    return figures._replace(
        cpu_time=cpu_time / starts,
        proxy_share=proxy_time / seconds,
        arrival_time=role_times["producer"] / 1e9 / max(1, figures.enqueue_rate * seconds),
        start_time=role_times["worker"] / 1e9 / starts,
    )


def _cpu_times_by_role(log: Path, backends: Processes) -> Counter[str]:
    """Return the CPU nanoseconds of the fleet's processes and of these backends. Without backends, return nothing."""
    clients = re.findall(r"^process \S+ (\w+) (\d+)$", log.read_text(), re.MULTILINE) if backends else []
    times = Counter[str]()
    for role, pid in (*clients, *backends):
        times[role] += round(tree_cpu_time(int(pid)) * 1e9)
    return times


def _read_meters(pids: Sequence[int], network: Network | None) -> tuple[float, float, float, float]:
    """Return the time, the round trips, the CPU time of these process trees, and that of the proxy's process."""
    return time.time(), network.round_trips if network else 0, sum(map(tree_cpu_time, pids)), time.process_time()


def _wait_for_events(process: subprocess.Popen[bytes], log: Path, event: str, count: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while log.read_text().count(f"{event} ") < count:
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError("the fleet has not started; see its output above")
        time.sleep(0.1)


def _figures(events: Sequence[Sequence[str]], fleet: Fleet, seconds: float, round_trips: float) -> Figures:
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
