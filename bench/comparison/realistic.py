"""Compare libraries on a realistic workload, which ``bench/peers/workload.py`` describes.

One worker process with 64 slots first drains a backlog, which gives its throughput and CPU time per task. A producer
then enqueues 200 tasks a second, which gives the latency from enqueueing to the start of the first attempt.

The run fails if the slots or the proxy were the limit. In the variants with a suffix, taskmq does exactly the work of
the other libraries, with their kind of producer. Those with milliseconds also add a round-trip time through a proxy.

python -m bench.comparison.realistic [redis] [redis-same] [sqlite] [postgresql] [postgresql-same]
    [postgresql-1ms] [postgresql-5ms] [TASKS]
"""

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import IO, NamedTuple

from bench.comparison.others import fresh_url
from bench.peers import CELERY, DRAMATIQ, HERE, OURS, PGQUEUER, TIMEOUT, Peer, environment_with, stop
from bench.support.bottlenecks import check_proxy, check_slots
from bench.support.common import Median, duration, report
from bench.support.cpu import tree_cpu_time
from bench.support.stores import NAMES, read_words, server_pid, settle_down
from tests.support.counting_proxy import CountingProxy

ROUNDS, CONCURRENCY = 3, 64
HANDLER_TIME = 0.001
STEADY_TASKS, STEADY_RATE = 400, 200

_SLOTS = str(CONCURRENCY)
_TASKMQ = replace(
    OURS, worker=("python", "-m", "taskmq", "worker", "realistic_taskmq:app", "--concurrency", _SLOTS), pace=1
)
_CELERY_FLAGS = ("--without-gossip", "--without-mingle", "--without-heartbeat", "-P", "threads", "-c", _SLOTS)
LIBRARIES = {
    "redis": (
        _TASKMQ,
        replace(CELERY, worker=("celery", "-A", "realistic_celery", "worker", *_CELERY_FLAGS), pace=4),
        replace(DRAMATIQ, worker=("dramatiq", "realistic_dramatiq", "-p", "1", "-t", _SLOTS), pace=4),
    ),
    "postgresql": (_TASKMQ, replace(PGQUEUER, worker=("python", "realistic_pgqueuer.py"), pace=1)),
    "sqlite": (_TASKMQ,),
}


class Variant(NamedTuple):
    """A store under certain conditions. ``same_work`` names the library whose work taskmq does."""

    store: str
    title: str
    round_trip: float = 0.0
    same_work: str = ""


VARIANTS = {
    **{store: Variant(store, NAMES[store]) for store in LIBRARIES},
    "redis-same": Variant("redis", "Redis with the same work", same_work="celery"),
    "postgresql-same": Variant("postgresql", "PostgreSQL with the same work", same_work="pgqueuer"),
    "postgresql-1ms": Variant("postgresql", "PostgreSQL at 1 ms", 0.001, "pgqueuer"),
    "postgresql-5ms": Variant("postgresql", "PostgreSQL at 5 ms", 0.005, "pgqueuer"),
}


class Result(NamedTuple):
    """Tasks per second, a task's CPU seconds in the worker, those with the store's, and the start latencies."""

    throughput: float
    cpu_time: float
    total_cpu_time: float
    latencies: list[float]


class Attempts:
    """Reads the lines that the handlers append to a file."""

    def __init__(self, file: IO[str], worker: subprocess.Popen[bytes]) -> None:
        self._file = file
        self._worker = worker
        self._unfinished_line = ""
        self.succeeded = 0
        self.latencies: dict[int, float] = {}

    def wait_for(self, *, succeeded: int = 0, started: int = 0) -> None:
        """Wait until this many tasks have succeeded, and this many have had their first attempt."""
        deadline = time.monotonic() + TIMEOUT
        while self.succeeded < succeeded or len(self.latencies) < started:
            if self._worker.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the worker stopped or timed out after {self.succeeded} tasks")
            time.sleep(0.01)
            *lines, self._unfinished_line = (self._unfinished_line + self._file.read()).split("\n")
            for line in lines:
                number, attempt, success, latency = line.split()
                self.succeeded += int(success)
                if attempt == "1":
                    self.latencies[int(number)] = float(latency)


def run(variant: Variant, tasks: int, peer: Peer) -> Result:
    """Run one round on an empty store."""
    store = variant.store
    url = fresh_url(store, "flushed", peer)
    sizes = {"TASKS": tasks, "STEADY_TASKS": STEADY_TASKS, "STEADY_RATE": STEADY_RATE, "CONCURRENCY": CONCURRENCY}
    variables = {name: str(n) for name, n in sizes.items()} | {
        "SAME_WORK": variant.same_work,
        "WAIT": str(HANDLER_TIME),
    }
    store_pids = list(filter(None, [server_pid(store)]))
    with tempfile.NamedTemporaryFile("r") as marks, ExitStack() as stack:
        environment = environment_with(URL=url, MARKS=marks.name, **variables)

        def produce(mode: str) -> None:
            program = f"from realistic_{peer.name} import publish; publish()"
            subprocess.run([peer.python(), "-c", program, mode], cwd=HERE, env=environment, check=True)

        produce("fill")
        settle_down(store)
        if variant.round_trip:
            proxy = stack.enter_context(closing(CountingProxy(url, variant.round_trip, exact=False)))
            url = environment["URL"] = proxy.url
        with subprocess.Popen(
            peer.command(url), cwd=HERE, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as worker:
            try:
                attempts = Attempts(marks, worker)
                samples = []
                for tenths in (1, 9):
                    attempts.wait_for(succeeded=tasks * tenths // 10)
                    cpu_times = tree_cpu_time(worker.pid), sum(map(tree_cpu_time, store_pids)), time.process_time()
                    samples.append((attempts.succeeded, time.monotonic(), *cpu_times))
                attempts.wait_for(started=tasks)
                produce("steady")
                attempts.wait_for(started=tasks + STEADY_TASKS)
            finally:
                stop(worker)
    done, seconds, cpu_time, store_time, proxy_time = (last - first for first, last in zip(*samples, strict=True))
    check_slots(done / seconds, HANDLER_TIME, CONCURRENCY)
    if variant.round_trip:
        check_proxy(proxy_time / seconds)
    # The first tenth of the steady tasks includes the producer's connection setup.
    steady = [latency for number, latency in attempts.latencies.items() if number >= tasks + STEADY_TASKS // 10]
    return Result(done / seconds, cpu_time / done, (cpu_time + store_time) / done, steady)


def measure(variants: Sequence[Variant], tasks: int) -> None:
    """Report each library's figures. The libraries take turns, and each of the others runs once for the same work."""

    def side(variant: Variant, peer: Peer) -> tuple[Variant, Peer]:
        return variant if peer is _TASKMQ or variant.round_trip else VARIANTS[variant.store], peer

    sides = [(variant, peer) for variant in variants for peer in LIBRARIES[variant.store]]
    distinct_sides = dict.fromkeys(side(*pair) for pair in sides)
    rounds = [{key: run(key[0], tasks // key[1].pace, key[1]) for key in distinct_sides} for _ in range(ROUNDS)]
    for variant, peer in sides:
        results = [results_by_side[side(variant, peer)] for results_by_side in rounds]
        row = f"{'taskmq' if peer is _TASKMQ else f'{peer.name} {peer.version()}'}, {variant.title}"
        report(row, "throughput", Median([result.throughput for result in results]))
        report(row, "worker and store CPU per task", Median([result.total_cpu_time for result in results]), duration)
        report(row, "worker CPU per task", Median([result.cpu_time for result in results]), duration)
        for column, percentile in (("median start latency", 50), ("99th percentile of start latency", 99)):
            latencies = [statistics.quantiles(result.latencies, n=100)[percentile - 1] for result in results]
            report(row, column, Median(latencies), duration)


if __name__ == "__main__":
    stores, size = read_words(sys.argv[1:], 12000, VARIANTS)
    measure([VARIANTS[name] for name in stores], size)
