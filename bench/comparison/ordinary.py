"""Compare libraries on an ordinary service on PostgreSQL, which ``bench/peers/ordinary_service.py`` describes.

The producer and the worker connect directly, or both through a current PgBouncer in transaction mode. Debian 13's
package of PgBouncer is unpacked on first use, as for ``make servers``. TASKS is the length of a round at the highest
rate. A round at a lower rate takes as long.

python -m bench.comparison.ordinary [TASKS]
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from typing import NamedTuple

from bench.peers import HERE, OURS, PGQUEUER, PROCRASTINATE, TIMEOUT, Peer, environment_with, stop
from bench.support.common import Median, duration, report
from bench.support.cpu import tree_cpu_time
from bench.support.stores import read_words
from taskmq._stores.registry import open_schema
from tests.support.pgbouncer import Pgbouncer
from tests.support.sql_servers import postgres_server
from tests.system.versions import install_version

LIBRARIES = (OURS, PGQUEUER, PROCRASTINATE)
RATES = (20, 200)
ROUNDS, CONCURRENCY, WARM_UP_TASKS = 3, 32, 60
SCHEMA = "place0"  # the pooler has a database of this name
POLL_INTERVAL = 0.05
"""How often the other libraries poll behind the pooler, where LISTEN does not work. This is taskmq's interval."""
SETTLE_TIME = 0.15
"""The time in which a worker stores the outcomes that it has buffered."""
MIN_RATE_SHARE = 0.8
"""A round in which the producer has reached less than this share of the rate is marked."""


class Result(NamedTuple):
    """A task's CPU seconds in all processes, its median start latency, and the rate that the producer has reached."""

    cpu_time: float
    latency: float
    rate: float


class Service:
    """A library's producer and worker, on an empty schema."""

    def __init__(self, peer: Peer, pooler: Pgbouncer | None, stack: ExitStack) -> None:
        server = postgres_server()
        server.execute(f"DROP SCHEMA IF EXISTS {SCHEMA} CASCADE")
        server.execute(f"CREATE SCHEMA {SCHEMA}")
        self._peer = peer
        self._marks = stack.enter_context(tempfile.NamedTemporaryFile("r"))  # noqa: SIM115
        environment = environment_with(URL=server.url(SCHEMA), MARKS=self._marks.name, CONCURRENCY=str(CONCURRENCY))
        if peer is OURS:
            open_schema(server.url(SCHEMA)).up()
        else:
            subprocess.run(self._command("install"), cwd=HERE, env=environment, check=True)
        if pooler:
            pooler.restart()  # its sessions have prepared the statements of the previous library
            environment |= {"URL": pooler.url(SCHEMA), "POLL_INTERVAL": str(POLL_INTERVAL)}
        self._worker = subprocess.Popen(self._command("work"), cwd=HERE, env=environment, stderr=subprocess.DEVNULL)
        stack.callback(stop, self._worker)
        self._producer = subprocess.Popen(
            self._command("publish"), cwd=HERE, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        stack.enter_context(self._producer)

    def _command(self, function: str) -> list[str]:
        return [self._peer.python(), "-c", f"from ordinary_{self._peer.name} import {function}; {function}()"]

    def run(self, tasks: int, rate: int) -> Result:
        """Make this many requests, and wait for their tasks."""
        assert self._producer.stdin is not None
        assert self._producer.stdout is not None
        began, cpu_time = time.monotonic(), _cpu_time_of_children()
        os.write(self._producer.stdin.fileno(), f"{tasks} {rate}\n".encode())
        if not self._producer.stdout.readline():
            raise RuntimeError(f"the producer of {self._peer.name} has failed")
        reached_rate = tasks / (time.monotonic() - began)
        latencies: list[float] = []
        while len(latencies) < tasks:
            if self._worker.poll() is not None or time.monotonic() > began + TIMEOUT:
                raise RuntimeError(f"the worker of {self._peer.name} stopped or timed out after {len(latencies)} tasks")
            time.sleep(0.01)
            latencies += map(float, self._marks.readlines())
        time.sleep(SETTLE_TIME)
        return Result((_cpu_time_of_children() - cpu_time) / tasks, statistics.median(latencies), reached_rate)


def _cpu_time_of_children() -> float:
    """Return the CPU seconds of the producer, the worker, the server and the pooler."""
    return tree_cpu_time(os.getpid()) - time.process_time()


def run_round(peer: Peer, pooler: Pgbouncer | None, seconds: float) -> dict[int, Result]:
    """Return a library's result for each rate."""
    with ExitStack() as stack:
        service = Service(peer, pooler, stack)
        service.run(WARM_UP_TASKS, max(RATES))
        return {rate: service.run(max(1, round(rate * seconds)), rate) for rate in RATES}


def measure(route: str, pooler: Pgbouncer | None, tasks: int) -> None:
    """Report each library's figures. The libraries take turns."""
    rounds = [{peer: run_round(peer, pooler, tasks / max(RATES)) for peer in LIBRARIES} for _ in range(ROUNDS)]
    for rate in RATES:
        results = {peer: [results_by_peer[peer][rate] for results_by_peer in rounds] for peer in LIBRARIES}
        cpu_times = {peer: Median([result.cpu_time for result in results[peer]]) for peer in LIBRARIES}
        for peer in LIBRARIES:
            row = f"{'taskmq' if peer is OURS else f'{peer.name} {peer.version()}'}, {route}"
            ratio = None if peer is OURS else cpu_times[OURS].over(cpu_times[peer])
            reached_rate = statistics.median(result.rate for result in results[peer])
            remark = f"only {reached_rate:.0f} a second" if reached_rate < MIN_RATE_SHARE * rate else ""
            report(row, f"CPU time at {rate} a second", cpu_times[peer], duration, ratio, remark)
            latency = Median([result.latency for result in results[peer]])
            report(row, f"start latency at {rate} a second", latency, duration)


if __name__ == "__main__":
    _, size = read_words(sys.argv[1:], 600, ["postgresql"])
    measure("direct", None, size)
    os.environ["PATH"] = f"{install_version('pgbouncer-1.24')}{os.pathsep}{os.environ['PATH']}"
    measure("PgBouncer", Pgbouncer(postgres_server()), size)
