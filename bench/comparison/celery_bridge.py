"""Compare one Celery app on Celery's own prefork worker and on ``taskmq worker``, with the same Redis server.

    python -m bench.comparison.celery_bridge [--tasks 10000] [--processes 2] [--rounds 3]
        [--delayed 100000] [--acks-late]

Each round measures ``delay()`` and then the rate at which a warm worker empties the queue, on both sides in turn. The
next figure is the memory of the taskmq worker and its children before and after tasks are delayed by a day.

    python -m bench.comparison.celery_bridge --children

measures a project that loads 200 MB, with four children: the memory (PSS) and CPU time of all the worker's processes
once it has run a task, and the CPU time per task with ``worker_max_tasks_per_child = 1``. It needs Linux.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from tests.support.servers import RedisServer

APP = """
import os, time, warnings
import taskmq.celery
from celery import Celery

app = Celery("noop", broker=os.environ["BROKER"])
app.conf.task_acks_late = bool(os.environ["ACKS_LATE"])
app.conf.worker_max_tasks_per_child = int(os.environ.get("TASKS_PER_CHILD", 0)) or None
warnings.simplefilter("ignore")  # about running as root
MODEL = [os.urandom(1000) for _ in range(int(os.environ.get("MODEL_MB", 0)) * 1000)]

@app.task
def noop():
    pass

@app.task
def mark(name):
    with open(name + ".new", "w") as file:
        file.write(repr(time.time()))
    os.rename(name + ".new", name)
"""
SEND = """
import sys, time
from noop import mark, noop
count = int(sys.argv[1])
for _ in range(500):
    noop.delay()
mark.delay("first")
start = time.perf_counter()
for _ in range(count):
    noop.delay()
print((time.perf_counter() - start) / count)
mark.delay("last")
"""
SEND_FEW = """
import sys
from noop import mark, noop
for _ in range(int(sys.argv[1])):
    noop.delay()
mark.delay("last")
"""
DELAY = "import sys; from noop import noop\nfor _ in range(int(sys.argv[1])): noop.apply_async(countdown=86400)"
WORKERS = {
    "celery": "celery -q -A noop worker --pool prefork --loglevel warning --without-mingle --without-gossip",
    "taskmq": "taskmq worker noop:app --pool processes --log-level warning",
}


class Side:
    """The app in a folder, with one of the two brokers."""

    def __init__(self, name: str, folder: Path, redis: RedisServer, processes: int, acks_late: bool) -> None:
        self._folder = folder
        self._command = [sys.executable, "-m", *WORKERS[name].split(), "--concurrency", str(processes)]
        broker = "taskmq://" if name == "taskmq" else f"redis+socket://{redis.socket}"
        self._environment = {**os.environ, "BROKER": broker, "TASKMQ_URL": redis.url(), "C_FORCE_ROOT": "1"}
        self._environment["ACKS_LATE"] = "1" if acks_late else ""

    def run(self, code: str, count: int = 0) -> str:
        command = [sys.executable, "-c", code, str(count)]
        return subprocess.check_output(command, cwd=self._folder, env=self._environment, text=True)

    @contextmanager
    def worker(self, **environment: str) -> Iterator[int]:
        with subprocess.Popen(self._command, cwd=self._folder, env=self._environment | environment) as process:
            try:
                yield process.pid
            finally:
                process.terminate()

    def marked_at(self, name: str) -> float:
        """Wait for a ``mark`` task, and return when it ran."""
        path, deadline = self._folder / name, time.monotonic() + 600
        while not path.exists():
            if time.monotonic() > deadline:
                raise SystemExit(f"the task {name} has not run")
            time.sleep(0.1)
        at = float(path.read_text())
        path.unlink()
        return at

    def measure(self, tasks: int) -> tuple[float, float]:
        """Return the microseconds of one ``delay()`` and the tasks per second."""
        seconds = float(self.run(SEND, tasks))
        with self.worker():
            first, last = self.marked_at("first"), self.marked_at("last")
        return seconds * 1e6, tasks / (last - first)

    def memory_around(self, delayed: int) -> tuple[float, float]:
        """Return the worker's MiB before and after this many tasks are delayed."""
        sizes = []
        with self.worker() as pid:
            for count in (0, delayed):
                self.run(DELAY, count)
                self.run(SEND, 1)
                self.marked_at("first"), self.marked_at("last")
                sizes.append(_memory_mib(pid))
        return sizes[0], sizes[1]

    def measure_children(self, tasks: int = 40) -> tuple[float, float, float]:
        """Return a large project's MiB and CPU seconds after its start, and the CPU milliseconds per one-task child."""
        with self.worker(MODEL_MB="200") as pid:
            self._run_tasks(8)
            memory, start_cpu = _memory_mib(pid), _cpu_seconds(pid)
        with self.worker(MODEL_MB="200", TASKS_PER_CHILD="1") as pid:
            self._run_tasks(8)
            cpu_before = _cpu_seconds(pid)
            self._run_tasks(tasks - 1)
            return memory, start_cpu, (_cpu_seconds(pid) - cpu_before) / tasks * 1000

    def _run_tasks(self, count: int) -> None:
        self.run(SEND_FEW, count)
        self.marked_at("last")
        time.sleep(1)  # the last children are still starting


def _process_tree(pid: int) -> Iterator[Path]:
    """Yield the folders in /proc of a process and its descendants."""
    yield Path(f"/proc/{pid}")
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in listing.read_text().split():
            yield from _process_tree(int(child))


def _memory_mib(pid: int) -> float:
    """Return the memory of a process tree, in which each shared page counts once."""
    summaries = [(folder / "smaps_rollup").read_text() for folder in _process_tree(pid)]
    return sum(int(summary.partition("\nPss:")[2].split()[0]) for summary in summaries) / 1024


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process tree, including the processes that have exited."""
    rows = [(folder / "stat").read_text().rpartition(") ")[2].split() for folder in _process_tree(pid)]
    return sum(int(ticks) for row in rows for ticks in row[11:15]) / os.sysconf("SC_CLK_TCK")


def _report_children(sides: dict[str, Side], rounds: int) -> None:
    results = [{name: side.measure_children() for name, side in sides.items()} for _ in range(rounds)]
    for name in sides:
        memory, start_cpu, task_cpu = map(median, zip(*(result[name] for result in results), strict=True))
        print(f"{name}: {memory:.0f} MiB, {start_cpu:.2f} s of CPU to start, {task_cpu:.1f} ms per one-task child")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("tasks", 10_000), ("processes", 2), ("rounds", 3), ("delayed", 100_000)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--acks-late", action="store_true", help="set task_acks_late on both sides")
    parser.add_argument("--children", action="store_true", help="measure the cost of four children instead")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "noop.py").write_text(APP)
        redis = RedisServer()
        processes = 4 if options.children else options.processes
        sides = {name: Side(name, Path(folder), redis, processes, options.acks_late) for name in WORKERS}
        if options.children:
            _report_children(sides, options.rounds)
            return
        rounds = [{name: side.measure(options.tasks) for name, side in sides.items()} for _ in range(options.rounds)]
        for name in sides if rounds else ():
            delays, rates = zip(*(result[name] for result in rounds), strict=True)
            spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
            print(f"{name}: delay() {median(delays):.0f} µs, {median(rates):,.0f} tasks/s ({spread})", flush=True)
        if options.delayed:
            before, after = sides["taskmq"].memory_around(options.delayed)
            print(f"taskmq: {before:.1f} MiB before and {after:.1f} MiB after {options.delayed:,} delayed tasks")


if __name__ == "__main__":
    main()
