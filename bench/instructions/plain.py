"""Count the instructions that a plain task costs the client and the server. Other load does not affect the counts.

There are two phases: single ``enqueue`` calls, and a worker of eight threads that starts, runs the waiting tasks and
stops. A third phase, ``backlog``, repeats the second with twenty times as many tasks, so that the start hardly counts.

Callgrind counts the instructions (``bench.support.callgrind``). It cannot count a PostgreSQL or MariaDB server, so that
row is CPU time in microseconds, and its ratio varies by a few percent on a busy machine.

Interference can only increase a count, because a longer wait polls more often. A figure is therefore the lower quartile
of the rounds. The brackets show how far the median is above it.

    python -m bench.instructions [--against REV] [--accept] [STORE …]

Each count is compared with the last accepted one in ``accepted.json``, and ``--accept`` writes the new counts there.
Counts differ between Python and driver versions. In that case use ``--against``, which also measures another commit, in
alternating rounds and in the same environment.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.support.callgrind import Meter, callgrind
from bench.support.stores import server_of

HERE = Path(__file__).parents[2]
ACCEPTED = HERE / "bench/instructions/accepted.json"
"""Thousands of instructions per task, by store, phase and process."""
SQL = ("postgresql", "mariadb")
STORES = ("memory", "sqlite", "redis", "redis-nolua", *SQL)
WITH_BACKLOG = ("sqlite", "redis", "postgresql")
ENQUEUED, WORKED, BACKLOG = 100, 500, 10_000
"""The number of tasks in a phase."""
COUNTED, TIMED = 3, 25
"""The number of rounds. Instruction counts vary much less than CPU time."""

Figures = dict[tuple[str, str], list[float]]
"""Costs by phase and process."""


class Client:
    """Runs ``bench/instructions/plain_task.py`` with the taskmq of a checkout."""

    program = "bench/instructions/plain_task.py"

    def __init__(self, checkout: Path, url: str, *command: str) -> None:
        self._process = subprocess.Popen(
            [*command, sys.executable, "-P", str(HERE / self.program), url],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(checkout), "PYTHONHASHSEED": "0"},
        )
        self.pid = self._process.pid
        self.meters: dict[str, Meter] = {}
        self.figures: Figures = defaultdict(list)

    def tell(self, line: str) -> None:
        """Send a command to the program, and wait until it is done."""
        assert self._process.stdin
        assert self._process.stdout
        print(line, file=self._process.stdin, flush=True)
        if not self._process.stdout.readline():
            raise RuntimeError(f"{self.program} ended at: {line}")

    def round(self) -> None:
        """Measure both phases once."""
        self._measure(f"enqueue {ENQUEUED}", ENQUEUED)
        self.tell(f"fill {WORKED - ENQUEUED}")
        self._measure("work", WORKED)

    def backlog(self) -> None:
        """Measure a backlog that is large enough to make the worker's start and stop negligible."""
        self.tell(f"fill {BACKLOG}")
        self._measure("backlog", BACKLOG)

    def _measure(self, line: str, tasks: int) -> None:
        for meter in self.meters.values():
            meter()
        self.tell(line)
        for whose, meter in self.meters.items():
            self.figures[line.split()[0], whose].append(meter() / tasks / 1000)

    def close(self) -> None:
        """Stop the program."""
        self._process.communicate()


def processor_time(pid: int) -> Meter:
    """Return the nanoseconds of CPU time that a server and its children have used."""
    before: dict[int, int] = {}

    def meter() -> int:
        pids = [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]
        now = {pid: time.clock_gettime_ns((~pid << 3) | 2) for pid in pids}  # the clock of another process
        spent = sum(cpu_time - before.get(pid, 0) for pid, cpu_time in now.items())
        before.update(now)
        return spent

    return meter


def measure(store: str, checkouts: list[Path], *, timed: bool) -> list[Figures]:
    """Return the figures of each checkout: CPU time for a database server, and otherwise instructions."""
    with callgrind() as count, tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        clients = []
        for number, checkout in enumerate(checkouts):
            meters = {}
            if store in SQL:
                server = server_of(store)
                name = f"{'timed' if timed else 'counted'}{number}"
                server.execute(f"CREATE {'SCHEMA' if store == 'postgresql' else 'DATABASE'} {name}")
                url = server.url(name)
                if timed:
                    meters["server"] = processor_time(server._process.pid)
            elif store.startswith("redis"):
                redis = count.redis()
                stack.callback(redis.stop)
                url = redis.url(lua="off" if store == "redis-nolua" else "on")
                meters["server"] = count.meter(redis._process.pid)
            else:
                url = "memory://" if store == "memory" else f"sqlite:///{folder}/{number}.db?synchronous=off"
            client = Client(checkout, url, *([] if timed else count.command))
            stack.callback(client.close)
            client.round()  # warm up: scripts, plans, connections and Python's specialized bytecode
            client.meters = meters if timed else {"client": count.meter(client.pid), **meters}
            clients.append(client)
        for number in range(TIMED if timed else COUNTED):
            for client in clients[:: -1 if number % 2 else 1]:
                client.round()
                if store in WITH_BACKLOG and not timed:
                    client.backlog()
        return [client.figures for client in clients]


def show(store: str, unit: str, sides: list[Figures], accepted: dict[str, float]) -> dict[str, float]:
    """Print and return the figures, each with its ratio to the other checkout's, if any, and to the accepted one."""
    counts = {}
    for stretch, whose in sides[0]:
        name = f"{store} {stretch} {whose}"
        line = f"{store:<12} {stretch:<8} {whose:<7}"
        lows = []
        for side in sides:
            low, median, _ = statistics.quantiles(side[stretch, whose], n=4, method="inclusive")
            line += f" {low:8.1f} {unit} ({median / low - 1:+5.1%})"
            lows.append(low)
        line += "".join(f"  ratio {lows[0] / other:.3f}" for other in lows[1:])
        if name in accepted:
            line += f"  accepted {accepted[name]:.1f}: {lows[0] / accepted[name] - 1:+.1%}"
        print(line, flush=True)
        counts[name] = round(lows[0], 1)
    return counts


@contextmanager
def checkout_of(revision: str) -> Iterator[Path]:
    """Extract the files of a commit into a temporary folder."""
    with tempfile.TemporaryDirectory(prefix="taskmq-against-") as folder:
        archive = subprocess.run(["git", "archive", revision], cwd=HERE, check=True, stdout=subprocess.PIPE).stdout
        subprocess.run(["tar", "-x"], cwd=folder, check=True, input=archive)
        yield Path(folder)


def main() -> None:
    """Measure the named stores, or all."""
    parser = argparse.ArgumentParser(description="What a plain task costs client and server.")
    parser.add_argument("stores", nargs="*", metavar="STORE", help=f"of {', '.join(STORES)}; all if none is named")
    parser.add_argument("--against", metavar="REV", help="a commit to compare this tree with")
    parser.add_argument("--accept", action="store_true", help="keep these counts as the ones to compare with")
    arguments = parser.parse_args()
    if unknown := set(arguments.stores) - set(STORES):
        parser.error(f"unknown store {', '.join(sorted(unknown))}: there are {', '.join(STORES)}")
    with ExitStack() as stack:
        checkouts = [HERE, *([stack.enter_context(checkout_of(arguments.against))] if arguments.against else [])]
        accepted: dict[str, float] = json.loads(ACCEPTED.read_text())
        for store in arguments.stores or STORES:
            accepted |= show(store, "k", measure(store, checkouts, timed=False), accepted)
            if arguments.accept:
                ACCEPTED.write_text(json.dumps(accepted, indent=2) + "\n")
            if store in SQL:
                show(store, "µs", measure(store, checkouts, timed=True), {})
