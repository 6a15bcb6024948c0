"""Run ``taskmq worker`` processes on a store, and read the start times that the tasks of ``app.py`` print."""

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from bench.support.cpu import Load, Rate, processor
from bench.support.stores import new_url
from taskmq import App

ROOT = Path(__file__).resolve().parents[2]


class Note(NamedTuple):
    """A task's start time."""

    number: int
    started: float


def own_memory(pid: int) -> int:
    """Return a process's private bytes, in memory or swapped out. The kernel pages shared libraries in and out."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return 1024 * sum(int(status[name].split()[0]) for name in ("RssAnon", "VmSwap"))


class Workers:
    """Runs this many worker processes. The block starts when all of them are registered."""

    def __init__(self, app: App, *options: str, count: int = 1, every: int = 1) -> None:
        assert app.store.is_shared, "no other process sees this store"
        options = ("--queues", "q", "--log-level", "error", *options)
        command = [sys.executable, "-m", "taskmq", "worker", "bench.support.app", *options]
        environment = {**os.environ, "URL": app.config.url, "EVERY": str(every), "PYTHONPATH": str(ROOT)}
        out, into = os.pipe()
        self._notes = os.fdopen(out)
        self._processes = [subprocess.Popen(command, env=environment, stdout=into) for _ in range(count)]
        os.close(into)
        while len(app.store.workers()) < count:
            if any(process.poll() is not None for process in self._processes):
                self._end()
                raise RuntimeError("a worker ended before it was ready")
            time.sleep(0.02)

    def __enter__(self) -> Workers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._end()

    def _end(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait()
        self._notes.close()

    def note(self) -> Note:
        """Wait for the next start time, and return it."""
        number, started = self._notes.readline().split()
        return Note(int(number), float(started))

    def processor(self) -> float:
        """Return the CPU seconds that all workers have used, without their children."""
        return sum(processor(process.pid) for process in self._processes)

    def memory(self) -> int:
        """Return the private bytes of all workers."""
        return sum(own_memory(process.pid) for process in self._processes)


class Worked(NamedTuple):
    """Total tasks per second, CPU seconds per task, and bytes of memory after each tenth of the tasks."""

    rate: Rate
    processor: float
    memory: Sequence[int]


def work(
    store: str, tasks: int, *options: str, count: int = 1, partitions: int = 0, max_running: int | None = None
) -> Worked:
    """Measure workers that run tasks that do nothing, excluding the first tenth of the tasks.

    ``partitions`` is the number of ordered partitions, or 0 for none. ``max_running`` is the queue's ``max_running``.
    """
    with App(new_url(store)) as app:
        task = app.ref("anoop" if "asyncio" in options else "noop", queue="q")
        for start in range(0, tasks, 1000):
            numbers = range(start, min(start + 1000, tasks))
            refs = [task.using(ordered_by=str(n % partitions)) if partitions else task for n in numbers]
            app.enqueue_many([ref.message(n) for n, ref in zip(numbers, refs, strict=True)])
        queue = app.queue("q")
        queue.configure(paused=True, max_running=max_running)
        with Workers(app, *options, count=count, every=tasks // 10) as workers:
            before = workers.processor()
            queue.resume()
            notes = [(workers.note().started, workers.memory()) for _ in range(2)]
            load = Load()
            notes += [(workers.note().started, workers.memory()) for _ in range(8)]
            cores = load.cores
            spent = workers.processor() - before
    started = sorted(at for at, _ in notes)
    return Worked(
        rate=Rate(0.8 * tasks / (started[9] - started[1]), cores),
        processor=spent / (0.9 * tasks),
        memory=[memory for _, memory in notes],
    )
