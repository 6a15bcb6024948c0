"""Measure the CPU time of all processes and the round trips of each feature, through each interface.

python -m bench.features [STORE…] [PART…] [SIZE] [--against REV] [--row START]… [--figure NAME] [--rounds N]

The parts are tasks, jobs, results, django, celery, server, operating and starting; ``programs/`` describes each.
A cell has the caller's round trips plus the worker's. The ratio in a row that names a revision or a library is the
working tree's figure divided by that row's.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from bench.fleet.__main__ import peer_url
from bench.fleet.network import Network
from bench.instructions.plain import HERE, checkout_of
from bench.peers import CELERY, DBOS, DJANGO_TASKS_DB, Peer
from bench.support.common import Format, Median, duration, report
from bench.support.cpu import tree_cpu_time
from bench.support.stores import STORES, new_url, read_words, server_pid


class Part(NamedTuple):
    """A program with its default size, the figure that it reports first, and the library that also runs it."""

    program: str
    size: int
    stores: Sequence[str] = tuple(STORES)
    figure: str = "cpu"
    peer: Peer | None = None


PARTS = {
    "tasks": Part("tasks", 300),
    "jobs": Part("jobs", 500, peer=DBOS),
    "results": Part("results", 200, figure="delay"),
    "django": Part("with_django", 200, ["postgresql"], peer=DJANGO_TASKS_DB),
    "celery": Part("with_celery", 200, ["redis"], peer=CELERY),
    "server": Part("with_server", 200, ["postgresql"]),
    "operating": Part("operating", 12_000),
    "starting": Part("starting", 3),
}
FORMATS: dict[str, Format] = {
    "cpu": lambda value: f"{duration(value)} CPU",
    "delay": lambda value: f"{duration(value)} late",
    "duration": duration,
    "caller-trips": "{:,.1f} round trips".format,
    "worker-trips": "{:,.1f} round trips".format,
}

Rows = dict[str, dict[str, float]]
"""The figures of one task or call, by row and by their name in ``FORMATS``."""


class Side(NamedTuple):
    """A revision's package in a folder, or another library."""

    name: str
    folder: Path = HERE
    peer: Peer | None = None


def run_program(part: Part, store: str, side: Side, settings: Mapping[str, object], round_trip: float) -> Rows:
    """Run a part's program on an empty store, and read the meters whenever it asks (``programs/meter.py``)."""
    url = peer_url(store) if side.peer else new_url(store)
    with tempfile.TemporaryDirectory(prefix="taskmq-features-") as folder, ExitStack() as stack:
        proxies = [stack.enter_context(closing(Network(url))) for _ in range(0 if store == "sqlite" else 2)]
        for proxy in proxies:
            proxy.delay = round_trip
        caller_url, worker_url = [proxy.url for proxy in proxies] or (url, url)
        settings = {**settings, "store": store, "url": url, "worker_url": worker_url, "is_peer": bool(side.peer)}
        environment = os.environ | {
            "BENCH_SETTINGS": json.dumps(settings),
            "PYTHONPATH": f"{side.folder}:{HERE}",
            "TASKMQ_URL": caller_url,
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        command = [side.peer.python() if side.peer else sys.executable, "-m", f"bench.features.programs.{part.program}"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=folder, env=environment, stdin=pipe, stdout=pipe, process_group=0) as child:
            try:
                rows = _answer_requests(child, server_pid(store), proxies)
                if child.wait():
                    raise RuntimeError(f"{part.program} has failed with {side.name} on {store}; see its output above")
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
    return rows


def _answer_requests(child: subprocess.Popen[bytes], store_pid: int | None, proxies: Sequence[Network]) -> Rows:
    assert child.stdin is not None
    assert child.stdout is not None
    rows, earlier = Rows(), dict[str, float]()
    for line in child.stdout:
        meters = {"duration": time.monotonic(), "cpu": sum(map(tree_cpu_time, filter(None, [child.pid, store_pid])))}
        meters |= zip(("caller-trips", "worker-trips"), (proxy.round_trips for proxy in proxies), strict=False)
        if request := json.loads(line):
            row, count, own_figures = request
            rows[row] = {name: (value - earlier[name]) / count for name, value in meters.items()} | own_figures
        earlier = meters
        os.write(child.stdin.fileno(), b"\n")
    return rows


def _format_count(count: float) -> str:
    return f"{count:.2f}" if count < 1 else f"{count:,.1f}" if count < 10 else f"{count:,.0f}"


def report_rows(store: str, figure: str, results: Mapping[str, Sequence[Rows]]) -> None:
    """Report the rounds of each side. The first side is the working tree."""
    own_name, own_rounds = next(iter(results.items()))
    for row in own_rounds[0]:
        for name, rounds in results.items():
            if figure not in rounds[0].get(row, ()):
                continue
            figures = {key: Median([rows[row][key] for rows in rounds]) for key in rounds[0][row]}
            remarks = [] if figure == "cpu" else [FORMATS["cpu"](figures["cpu"])]
            trips = [figures[key] for key in ("caller-trips", "worker-trips") if figures.get(key)]
            if trips and not figure.endswith("trips"):
                remarks.append(f"{' + '.join(map(_format_count, trips))} round trips")
            has_ratio = name != own_name and all(figures[figure].rounds)
            ratio = Median([rows[row][figure] for rows in own_rounds]).over(figures[figure]) if has_ratio else None
            label = row if name == own_name else f"{row}, {name}"
            report(label, STORES[store], figures[figure], FORMATS[figure], ratio, ", ".join(remarks))


def main() -> None:
    """Measure the named stores and parts, or all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--against", metavar="REV", help="compare with this commit, instead of other libraries")
    parser.add_argument("--row", action="append", default=[], metavar="START", help="only the rows that begin so")
    parser.add_argument("--figure", choices=FORMATS, help="the figure whose ratio is reported")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--slots", type=int, default=8, help="the concurrency of the worker that runs jobs")
    parser.add_argument("--round-trip", type=float, default=0.0, metavar="MS", help="the delay that the proxies add")
    arguments = parser.parse_intermixed_args()
    parts = [PARTS[word] for word in arguments.words if word in PARTS] or list(PARTS.values())
    stores, size = read_words([word for word in arguments.words if word not in PARTS], 0, STORES)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running program is stopped too
    with ExitStack() as stack:
        revisions = [Side("taskmq")]
        if arguments.against:
            revisions.append(Side(arguments.against, stack.enter_context(checkout_of(arguments.against))))
            shutil.rmtree(revisions[1].folder / "bench")  # the programs are those of the working tree
        for part, store in ((part, store) for part in parts for store in stores if store in part.stores):
            sides = list(revisions)
            if part.peer and not arguments.against and (part.peer is not DBOS or store == "postgresql"):
                sides.append(Side(f"{part.peer.name} {part.peer.version()}", peer=part.peer))
            settings = {"size": size or part.size, "rows": arguments.row, "slots": arguments.slots}
            results: dict[str, list[Rows]] = {side.name: [] for side in sides}
            for side in sides * arguments.rounds:
                results[side.name].append(run_program(part, store, side, settings, arguments.round_trip / 1000))
            report_rows(store, arguments.figure or part.figure, results)


if __name__ == "__main__":
    main()
