"""Measure a fleet that serves a thousand customers with orders and limits, and check both.

python -m bench.fleet [STORE…] [PART…] [MILLISECONDS] [--against REV] [--rounds N] [--durable]

The parts are customers, highest, backlog, overload, idle and peers. These run only if they are named: plain,
highest-customers, share, coroutines and shedding. MILLISECONDS is the measured time of each run. With ``--against``,
that git revision runs too. The ratio in a row that names a revision or a library is the working tree's figure divided
by that row's. After each rate is the CPU time of a task in the producers, the workers and the store. With
``--durable``, the servers write to the disk of the temporary directory, and Redis has ``appendonly yes``.
A figure is marked as an overload if the workers fell behind the offered rate in at least half of its rounds.
"""

import argparse
import signal
import subprocess
import sys
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.fleet.highest import AMPLE_FLEET, find_highest
from bench.fleet.runs import Figures, Fleet, Processes, Program, run_fleet
from bench.instructions.plain import checkout_of
from bench.peers import HOME, PEERS
from bench.support.bottlenecks import check_proxy, check_slots
from bench.support.common import Format, Median, duration, rate, report
from bench.support.stores import STORES, make_durable, new_url, read_words, redis_of, server_of, server_pid

FOLDER = Path(__file__).resolve().parent
NODE_PACKAGES = ("graphile-worker@0.17", "groupmq", "ioredis@5")
PARTS = ("customers", "highest", "backlog", "overload", "idle", "peers")
EXTRA_PARTS = ("plain", "highest-customers", "share", "coroutines", "shedding")
"""The parts that run only if they are named."""
ROUNDS = 3
MEASURES: dict[str, tuple[str, Format]] = {
    "throughput": ("throughput", rate),
    "enqueue_time": ("enqueue", duration),
    "round_trips_per_task": ("round trips per task", "{:.1f}".format),
}
"""The label and the format of each reported field of ``Figures``."""
COSTS: dict[str, tuple[str, Format]] = {
    "arrival_time": ("CPU time of an arrival", duration),
    "start_time": ("CPU time of a start", duration),
}
"""Like ``MEASURES``, for the fields that only the runs of an overload report."""
FIRST_RATES = {"sqlite": 600, "redis": 4500, "postgresql": 1300, "mariadb": 600}
FIRST_PEER_RATES = {"graphile-worker": 400, "procrastinate": 400, "groupmq": 9000}
"""The rates with which the search for the highest one begins."""
COROUTINE_COUNTS, UNREACHED_RATE = (24, 100), 50_000
MAX_BACKLOG_RATE = 5000
"""A backlog lasts for a whole run at this rate."""
OVERLOAD_TIME, MAX_QUEUED = 10.0, 1000
SHEDDING_FLEET = AMPLE_FLEET._replace(rate=3000, producers=8, warm_up_time=3.0, max_queued=MAX_QUEUED)
GROUPMQ_WARM_UP_TIME = 4.0
"""A worker of GroupMQ fills its slots one by one before it starts a task, which takes seconds under load."""

Runs = Sequence[Figures]


def overload_remark(runs: Runs) -> str:
    """Return the remark for a figure of these runs, which is empty unless at least half of them were overloads."""
    return "overload" if 2 * sum(run.is_overload for run in runs) >= len(runs) else ""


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

    @property
    def groups_fleet(self) -> Fleet:
        """The fleet with which ordered groups are compared."""
        fleet = AMPLE_FLEET._replace(shape="groups")
        return fleet._replace(warm_up_time=GROUPMQ_WARM_UP_TIME) if self.store == "redis" else fleet

    def run(self, program: Program, fleet: Fleet) -> Figures:
        """Run one fleet on an empty store."""
        if self.store == "redis":
            redis_of().empty()
        url = new_url(self.store) if program.command == self.programs[0].command else peer_url(self.store)
        figures = run_fleet(program, url, fleet, self.seconds, server_pid(self.store), self._backends)
        # If the workers keep up with the producers, the rate is the offered one, and no limit is claimed.
        if figures.is_overload or not fleet.producers:
            check_slots(figures.throughput, fleet.mean_handler_time, fleet.workers * fleet.slots)
        check_proxy(figures.proxy_share)
        return figures

    def _backends(self) -> Processes:
        """Return PostgreSQL's processes by their application name, which is the role of their client."""
        query = "SELECT application_name, pid FROM pg_stat_activity"
        return server_of(self.store).execute(query) if self.store == "postgresql" else []

    def alternate(self, sides: Sequence[tuple[Program, Fleet]]) -> list[Runs]:
        """Run the sides in turn, and return the runs of each."""
        return list(zip(*([self.run(*side) for side in sides] for _ in range(self.rounds)), strict=True))

    def report(self, row: str, field: str, runs: Runs, ratio_of: tuple[Runs, Runs] | None = None) -> None:
        """Report a field of these runs, and its ratio between two series. ``{}`` in ``row`` is the field's label."""
        label, format_figure = (MEASURES | COSTS)[field]
        figure, *sides = (Median([getattr(run, field) for run in series]) for series in (runs, *(ratio_of or ())))
        if any(figure.rounds) or field == "throughput":  # SQLite has no round trips
            ratio = sides[0].over(sides[1]) if sides and all(sides[1].rounds) else None
            cpu_text = f"{duration(Median([run.cpu_time for run in runs]))} CPU" if field == "throughput" else ""
            if overload_remark(runs) and runs[0].arrival_time:
                cpu_text = ""  # it would charge one start for many arrivals
            remark = ", ".join(filter(None, [cpu_text, overload_remark(runs)]))
            report(row.format(label), STORES[self.store], figure, format_figure, ratio, remark)

    def compare(self, title: str, fleet: Fleet, programs: Sequence[Program], fields: Sequence[str]) -> None:
        """Report each program's figures. A ratio is the working tree's figure divided by that program's."""
        own_runs, *other_runs = self.alternate([(program, fleet) for program in programs])
        for field in fields:
            self.report(f"{title}: {{}}", field, own_runs)
            for program, runs in zip(programs[1:], other_runs, strict=True):
                self.report(f"{title}: {{}}, {program.name}", field, runs, (own_runs, runs))

    def measure_plain(self) -> None:
        """Compare plain tasks with those of the other revision."""
        self.compare("plain tasks", Fleet(shape="plain"), self.programs, list(MEASURES))

    def measure_customers(self) -> None:
        """Compare the tasks of customers with plain tasks, and with those of the other revision."""
        sides = [(self.programs[0], Fleet(shape="plain")), *((program, Fleet()) for program in self.programs)]
        plain_runs, own_runs, *other_runs = self.alternate(sides)
        for field in MEASURES:
            self.report("plain tasks: {}", field, plain_runs)
            self.report("customers, relative to plain tasks: {}", field, own_runs, (own_runs, plain_runs))
            for program, runs in zip(self.programs[1:], other_runs, strict=True):
                self.report(f"customers: {{}}, {program.name}", field, runs, (own_runs, runs))

    def measure_share(self) -> None:
        """Compare the customers of a queue that shares time with those of one that does not."""
        program = self.programs[0]
        environment = {**program.environment, "TASKMQ_QUEUE": '{"default": {"share": "time"}}'}
        runs, sharing_runs = self.alternate([(program, Fleet()), (program._replace(environment=environment), Fleet())])
        self.report('share="time", relative to without: {}', "throughput", sharing_runs, (sharing_runs, runs))

    def measure_backlog(self) -> None:
        """Measure few and many workers on a backlog, across a slower network."""
        for workers in (4, 32) if self.store != "sqlite" else ():
            fleet = Fleet(workers=workers, slots=4, producers=0, round_trip=0.005, max_handler_time=0.005)
            fleet = fleet._replace(backlog=round(MAX_BACKLOG_RATE * (fleet.warm_up_time + self.seconds)))
            self.compare(f"{workers} workers on a backlog at 5 ms", fleet, self.programs, ["throughput"])

    def find_maximum(self, program: Program, fleet: Fleet) -> Figures:
        """Return the run with the highest throughput."""
        first_rate = FIRST_PEER_RATES.get(program.name, FIRST_RATES[self.store])
        return find_highest(partial(self.run, program), fleet._replace(rate=first_rate))

    def compare_maxima(self, title: str, fleet: Fleet, programs: Sequence[Program]) -> None:
        """Report each program's highest throughput. A ratio is the working tree's divided by that program's."""
        rounds = [[self.find_maximum(program, fleet) for program in programs] for _ in range(self.rounds)]
        own_runs, *other_runs = zip(*rounds, strict=True)
        self.report(f"{title}: highest {{}}", "throughput", own_runs)
        for program, runs in zip(programs[1:], other_runs, strict=True):
            self.report(f"{title}: highest {{}}, {program.name}", "throughput", runs, (own_runs, runs))

    def measure_highest(self) -> None:
        """Measure the highest throughput of plain tasks and of the tasks of customers."""
        self.compare_maxima("plain tasks", AMPLE_FLEET._replace(shape="plain"), self.programs)
        self.measure_highest_customers()

    def measure_highest_customers(self) -> None:
        """Measure the highest throughput of the tasks of customers."""
        self.compare_maxima("customers", AMPLE_FLEET, self.programs)

    def measure_overload(self) -> None:
        """Measure the throughput while twice the maximum is offered, and directly afterwards."""
        best_run = self.find_maximum(self.programs[0], AMPLE_FLEET)
        maximum = round(best_run.throughput)
        overload = AMPLE_FLEET._replace(rate=2 * maximum, warm_up_time=OVERLOAD_TIME)
        recovery = overload._replace(warm_up_rate=overload.rate, rate=maximum // 2)
        self.report("before an overload: highest {}", "throughput", [best_run])
        fleets = {
            "twice that rate offered": overload,
            f"the same with max_queued={MAX_QUEUED}": overload._replace(max_queued=MAX_QUEUED),
            "half of it offered afterwards": recovery,
        }
        all_runs = self.alternate([(self.programs[0], fleet) for fleet in fleets.values()])
        for field in COSTS:
            self.report("before an overload: {}", field, [best_run])
        for title, runs in zip(fleets, all_runs, strict=True):
            for field in ("throughput", *COSTS):
                self.report(f"{title}: {{}}", field, runs, (runs, [best_run] * self.rounds))

    def measure_shedding(self) -> None:
        """Compare an overload of a queue with ``max_queued`` with one without, and with the other revision."""
        title = f"{SHEDDING_FLEET.rate:,}/s offered"
        self.compare(f"{title} with max_queued", SHEDDING_FLEET, self.programs, ["throughput", *COSTS])
        self.compare(title, SHEDDING_FLEET._replace(max_queued=None), self.programs, ["throughput", *COSTS])

    def measure_idle(self) -> None:
        """Count the claims that one enqueue adds to those of an idle fleet."""
        fleet = Fleet(shape="groups", producers=1, rate=10, backlog=1)
        for program in self.programs:
            idle_runs, active_runs = self.alternate([(program, fleet._replace(producers=0)), (program, fleet)])
            pairs = zip(idle_runs, active_runs, strict=True)
            claims = Median([max(0, run.claim_rate - idle.claim_rate) / run.enqueue_rate for idle, run in pairs])
            suffix = "" if program is self.programs[0] else f", {program.name}"
            report(f"claims per enqueue among 16 idle workers{suffix}", STORES[self.store], claims, "{:.1f}".format)

    def measure_peers(self) -> None:
        """Compare ordered groups with those of the other libraries, with the same kind of producers."""
        if not (peers := peer_programs(self.store)):
            return
        programs, fleet = [self.programs[0], *peers], self.groups_fleet
        self.compare_maxima("ordered groups", fleet._replace(is_async=True, producers=100), programs)
        self.compare("ordered groups", Fleet(shape="groups", is_async=True), programs, ["enqueue_time"])
        if python_peers := [peer for peer in peers if peer.command[0] != "node"]:
            self.compare_maxima("ordered groups, blocking producers", fleet, [self.programs[0], *python_peers])

    def measure_coroutines(self) -> None:
        """Compare ordered groups with a fixed number of coroutines that enqueue without a pause, at 1 ms."""
        programs = [*self.programs, *peer_programs(self.store)]
        fleet = self.groups_fleet._replace(is_async=True, rate=UNREACHED_RATE, round_trip=0.001)
        for count in COROUTINE_COUNTS:
            self.compare(
                f"ordered groups, {count} coroutines", fleet._replace(producers=count), programs, ["throughput"]
            )


def main() -> None:
    """Measure the named stores, or all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--against", metavar="REV", help="a commit to compare this tree with")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--durable", action="store_true", help="use a real disk, and persistence on Redis")
    arguments = parser.parse_args()
    parts = [word for word in arguments.words if word in PARTS + EXTRA_PARTS] or PARTS
    stores, milliseconds = read_words([word for word in arguments.words if word not in parts], 5000, STORES)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running fleet is stopped too
    if arguments.durable:
        make_durable(stores)
    with ExitStack() as stack:
        programs = [taskmq_program("taskmq", FOLDER.parent.parent)]
        if arguments.against:
            programs.append(taskmq_program(arguments.against, stack.enter_context(checkout_of(arguments.against))))
        for store in stores:
            benchmark = Benchmark(store, programs, milliseconds / 1000, arguments.rounds)
            for part in parts:
                getattr(benchmark, f"measure_{part.replace('-', '_')}")()


if __name__ == "__main__":
    main()
