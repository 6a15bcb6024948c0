"""Measure what one task with 100 bytes of arguments costs: bytes in the store, and CPU time in each process.

``docs/operation/capacity.md`` explains how to plan with these figures.

python -m bench.throughput.costs [STORE…] [TASKS]
"""

import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

from bench.support.common import ARGUMENT, Median, duration, fill, memory, message, report, work_off
from bench.support.cpu import tree_cpu_time
from bench.support.stores import NAMES, each_store, new_url, redis_of, server_of, settle_down
from bench.support.worker_processes import Workers
from taskmq import App
from taskmq._stores.registry import open_store


def measure(store: str, tasks: int) -> None:
    """Report sizes, then CPU times."""
    for row, partitioned, finished in (
        ("size of a waiting task", False, False),
        ("size of a waiting task that is alone in an ordered partition", True, False),
        ("size of a finished task", False, True),
    ):
        report(row, NAMES[store], Median([_task_size(store, tasks, partitioned, finished)]), memory)
    _report_cpu_times(store, tasks)


def _task_size(store: str, tasks: int, partitioned: bool, finished: bool) -> float:
    url = new_url(store)
    with closing(open_store(url)) as opened:

        def add(first: int, count: int) -> None:
            for start in range(first, first + count, 1000):
                fill(opened, 1000, lambda i, at=start: message(partition=f"!{at + i}" if partitioned else None))  # type: ignore[misc]
                if finished:
                    work_off(opened, 1000, 1000)

        add(0, 1000)  # scripts and settings are stored once, not for each task
        settle_down(store)
        before, count = store_size(store, url), max(1000, tasks // 1000 * 1000)
        add(1000, count)
        settle_down(store)
        return (store_size(store, url) - before) / count


def _report_cpu_times(store: str, tasks: int) -> None:
    def server_cpu_time() -> float:
        return tree_cpu_time((redis_of().server if store == "redis" else server_of(store)).pid)

    def step(
        name: str, client: str, count: int, client_cpu_time: Callable[[], float], run: Callable[[], object]
    ) -> None:
        clocks = {client: client_cpu_time} | ({} if store == "sqlite" else {"store": server_cpu_time})
        before = [clock() for clock in clocks.values()]
        run()
        for (process, clock), start in zip(clocks.items(), before, strict=True):
            report(f"{process} CPU, {name}", NAMES[store], Median([(clock() - start) / count]), duration)

    with App(new_url(store)) as app:
        task, singles = app.ref("noop", queue="other"), tasks // 10
        task.enqueue(ARGUMENT)
        step(
            "`enqueue()`",
            "producer",
            singles,
            time.process_time,
            lambda: [task.enqueue(ARGUMENT) for _ in range(singles)],
        )
        app.queue("other").purge()
        task = app.ref("padded", queue="q")

        def enqueue_batches() -> None:
            for start in range(1, tasks + 1, 100):
                app.enqueue_many([task.message(number, ARGUMENT) for number in range(start, start + 100)])

        step("`enqueue_many()` of 100", "producer", tasks, time.process_time, enqueue_batches)
        app.queue("q").pause()
        settle_down(store)
        with Workers(app, every=tasks) as worker:

            def drain() -> None:
                app.queue("q").resume()
                worker.note()

            step("running a backlog", "worker", tasks, worker.processor, drain)
            report("memory of a worker process", NAMES[store], Median([worker.memory()]), memory)


def store_size(store: str, url: str) -> int:
    """Return the bytes that a store uses, in memory or on disk."""
    if store == "sqlite":
        with closing(sqlite3.connect(urlsplit(url).path[1:])) as file:
            return int(
                file.execute("SELECT page_count*page_size FROM pragma_page_count, pragma_page_size").fetchone()[0]
            )
    if store == "mariadb":
        files = Path(server_of(store).folder, "data", urlsplit(url).path[1:])
        return sum(path.stat().st_size for path in files.iterdir())
    if store == "postgresql":
        return int(server_of(store).execute("SELECT pg_database_size(current_database())")[0][0])
    return int(redis_of().raw.info()["used_memory"])


if __name__ == "__main__":
    each_store(measure, 30_000)
