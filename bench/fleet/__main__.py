"""Measure a fleet that serves a thousand customers with orders and limits, and check both.

python -m bench.fleet [STORE…] [MILLISECONDS] [--parts PART…] [--against REV] [--rounds N]

MILLISECONDS is the measured time of each run. With ``--against``, ratios are relative to that git revision.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.common import Format, Median, duration, rate, report
from bench.fleet.runs import Figures, Fleet, Program, run_fleet
from bench.instructions import checkout_of
from bench.peers import HOME, PEERS
from bench.stores import STORES, new_url, read_words, redis_of, server_of

FOLDER = Path(__file__).resolve().parent
NODE_PACKAGES = ("graphile-worker@0.17", "groupmq", "ioredis@5")
FLEETS = {
    "plain": ("plain tasks, 250/s offered", Fleet(shape="plain")),
    "customers": ("customers, 250/s offered", Fleet()),
    "overload": ("customers, 1,000/s offered", Fleet(rate=1000)),
    "few": ("backlog, 4 workers at 5 ms", Fleet(workers=4, slots=4, producers=0, backlog=3000, round_trip=0.005)),
    "many": ("backlog, 32 workers at 5 ms", Fleet(workers=32, slots=4, producers=0, backlog=9000, round_trip=0.005)),
    "groups": ("ordered groups, 250/s offered", Fleet(shape="groups")),
}
PARTS = (*FLEETS, "idle", "peers")


def taskmq_program(name: str, checkout: Path) -> Program:
    """Return the program that uses the package in this folder."""
    return Program(name, [sys.executable, str(FOLDER / "with_taskmq.py")], {"PYTHONPATH": str(checkout)})


def node_program(name: str) -> Program:
    """Return the program of a library for Node, which is installed on first use."""
    folder = HOME / "fleet"
    if not (folder / "node_modules" / name).exists():
        folder.mkdir(parents=True, exist_ok=True)
        options = ["--silent", "--no-fund", "--no-audit", "--ignore-scripts", "--prefix", str(folder)]
        subprocess.run(["npm", "install", *options, *NODE_PACKAGES], check=True)
    return Program(name, ["node", str(FOLDER / "with_node.js"), name], {"NODE_PATH": str(folder / "node_modules")})


def peer_programs(store: str) -> list[Program]:
    """Return the programs of the other libraries that have ordered groups on this store."""
    if store != "postgresql":
        return [node_program("groupmq")] if store == "redis" else []
    python = next(peer for peer in PEERS[store] if peer.name == "procrastinate").python()
    procrastinate = Program("procrastinate", [python, str(FOLDER / "with_procrastinate.py")], {})
    return [node_program("graphile-worker"), procrastinate]


def peer_url(store: str) -> str:
    """Return the URL of an empty database, without taskmq's options."""
    if store == "redis":
        redis_of().empty()
        return redis_of().server.url().partition("?")[0]
    server, name = server_of(store), f"peer_{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {name}")
    return f"postgresql://postgres@/{name}?host={server.folder}"


@dataclass
class Benchmark:
    """The runs on one store. The first of ``programs`` is the working tree."""

    store: str
    programs: Sequence[Program]
    seconds: float
    rounds: int

    def run(self, program: Program, fleet: Fleet) -> Figures:
        """Run one fleet on an empty store."""
        url = new_url(self.store) if program in self.programs else peer_url(self.store)
        return run_fleet(program, url, fleet, self.seconds)

    def compare(self, title: str, fleet: Fleet, programs: Sequence[Program]) -> None:
        """Report each program's figures. A ratio is the working tree's figure divided by that program's."""
        rounds = [[self.run(program, fleet) for program in programs] for _ in range(self.rounds)]
        measures: list[tuple[str, str, Format]] = [("throughput", "throughput", rate)]
        if fleet.producers:
            measures.append(("enqueue_time", "enqueue", duration))
        if self.store != "sqlite":
            measures.append(("round_trips_per_task", "round trips", "{:.1f} a task".format))
        for field, label, format_figure in measures:
            ours, *peer_medians = (Median([getattr(run, field) for run in runs]) for runs in zip(*rounds, strict=True))
            report(f"{title}: {label}", STORES[self.store], ours, format_figure)
            for program, theirs in zip(programs[1:], peer_medians, strict=True):
                ratio = ours.over(theirs) if all(theirs.rounds) else None
                report(f"{title}: {label}, {program.name}", STORES[self.store], theirs, format_figure, ratio)

    def count_idle_claims(self, program: Program) -> float:
        """Return the claims that one enqueue adds to those of an idle fleet."""
        fleet = Fleet(shape="groups", producers=1, rate=10, backlog=1)
        idle, active = self.run(program, fleet._replace(producers=0)), self.run(program, fleet)
        return max(0, active.claim_rate - idle.claim_rate) / (active.enqueue_rate or fleet.rate)

    def measure(self, part: str) -> None:
        """Run and report one of ``PARTS``."""
        if part in FLEETS:
            self.compare(*FLEETS[part], self.programs)
        elif part == "idle":
            for program in self.programs:
                claims = Median([self.count_idle_claims(program) for _ in range(self.rounds)])
                row = f"16 idle workers: claims per enqueue, {program.name}"
                report(row, STORES[self.store], claims, "{:.1f}".format)
        elif peers := peer_programs(self.store):
            self.compare(*FLEETS["groups"], [self.programs[0], *peers])


def main() -> None:
    """Measure the named stores, or all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="STORE")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[part for part in PARTS if part != "groups"])
    parser.add_argument("--against", metavar="REV", help="a commit to compare this tree with")
    parser.add_argument("--rounds", type=int, default=1)
    arguments = parser.parse_args()
    stores, milliseconds = read_words(arguments.words, 5000, STORES)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running fleet is stopped too
    with ExitStack() as stack:
        programs = [taskmq_program("taskmq", FOLDER.parent.parent)]
        if arguments.against:
            programs.append(taskmq_program(arguments.against, stack.enter_context(checkout_of(arguments.against))))
        for store in stores:
            for part in arguments.parts:
                Benchmark(store, programs, milliseconds / 1000, arguments.rounds).measure(part)


if __name__ == "__main__":
    main()
