"""Measure what a customer's task costs the part of a store that works on one call at a time, while workers are busy.

That part is the busiest of the three masters of a Redis Cluster, or the lock of the busiest queue on PostgreSQL.

python -m bench.throughput.capacity [redis] [postgresql] [TASKS]
"""

import sys
import time
import uuid
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from bench.support.common import alternate, duration, report
from bench.support.stores import new_url, read_words, server_of
from taskmq import App, QueueConfig
from taskmq._stores.base import WorkerInfo
from tests.support.redis_cluster import redis_cluster

CUSTOMERS, STEPS_PER_ORDER, SLOTS, ROUNDS = 1000, 3, 64, 3
HOUR = 3_600_000_000
IDLE_TIME = 1.0
QUEUE_COUNTS = (1, 3, 12)
QUEUE_NAMES = tuple(f"sync{number}" for number in (*range(1, 12), 14))
"""The first three and all twelve are spread evenly over three masters. With ``sync12``, one master would have five."""
LOCKING_CALLS = ("claim", "settle", "settle_and_claim", "maintain")


class Workload:
    """An app whose customers are divided among queues, by the recipe in docs/operation/redis.md."""

    def __init__(self, url: str, queues: Sequence[str]) -> None:
        self.app = App(url, queues=dict.fromkeys(queues, QueueConfig(partition_max_running=4)))
        self.queues = queues
        self._finished_count = 0

        async def sync(customer: str, step: int) -> None:
            self._finished_count += 1

        self._task = self.app.task(name="sync")(sync)
        for queue in queues:  # store the settings, and register the handler
            self._task.using(queue=queue, partition="first", ordered_by="first").enqueue("first", 0)
            self.drain(queue)

    def enqueue(self, task_count: int) -> None:
        """Enqueue tasks singly."""
        for number in range(task_count):
            order, step = divmod(number, STEPS_PER_ORDER)
            customer = f"c{order % CUSTOMERS}"
            queue = self.queues[zlib.crc32(customer.encode()) % len(self.queues)]
            self._task.using(queue=queue, partition=customer, ordered_by=f"{customer}/{order}").enqueue(customer, step)

    def drain(self, queue: str) -> int:
        """Run the backlog of a queue, and return its number of tasks."""
        self._finished_count = 0
        with self.app.worker(queues=[queue], pool="asyncio", concurrency=SLOTS, prefetch=0) as worker:
            worker.drain()
        return self._finished_count


def read_cpu_times() -> list[float]:
    """Return the CPU time of each master."""
    return [(info := node.info("cpu"))["used_cpu_user"] + info["used_cpu_sys"] for node in redis_cluster().nodes]


def measure_cpu_times(call: Callable[[], object]) -> tuple[list[float], float]:
    """Return each master's CPU time during a call, and the call's duration."""
    times_before, began = read_cpu_times(), time.monotonic()
    call()
    cpu_times = [after - before for before, after in zip(times_before, read_cpu_times(), strict=True)]
    return cpu_times, time.monotonic() - began


def busiest_master_time(queues: Sequence[str], task_count: int) -> float:
    """Return the busiest master's CPU time per task, without the time that it also uses while idle."""
    workload = Workload(redis_cluster().url(f"{uuid.uuid4().hex}:"), queues)

    def run() -> None:
        workload.enqueue(task_count)
        assert sum(map(workload.drain, queues)) == task_count

    with workload.app:
        idle_times, idle_duration = measure_cpu_times(partial(time.sleep, IDLE_TIME))
        busy_times, busy_duration = measure_cpu_times(run)
    pairs = zip(busy_times, idle_times, strict=True)
    return max(busy - idle * busy_duration / idle_duration for busy, idle in pairs) / task_count


def read_backend_times() -> dict[int, float]:
    """Return the CPU time of each of PostgreSQL's client processes, except the one that runs this query."""
    query = "SELECT pid FROM pg_stat_activity WHERE backend_type='client backend' AND pid<>pg_backend_pid()"
    cpu_times = {}
    for (pid,) in server_of("postgresql").execute(query):
        with suppress(FileNotFoundError, ProcessLookupError):  # the client has disconnected
            cpu_times[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
    return cpu_times


def busiest_lock_time(queues: Sequence[str], task_count: int) -> float:
    """Return the worker's and the server's CPU time per task in the calls that lock the busiest queue."""
    workload, call_times, lock_times = Workload(new_url("postgresql"), queues), list[float](), list[float]()
    store = workload.app.store

    def call_timed(method: Callable[..., Any], *arguments: Any) -> Any:
        began = time.thread_time()
        result = method(*arguments)
        call_times.append(time.thread_time() - began)
        return result

    with workload.app:
        # While a worker is registered, enqueues do not take the lock.
        worker = WorkerInfo(id="w", host="h", pid=1, queues=[], pool="solo", concurrency=1, version="", started_at=0)
        store.heartbeat(worker, HOUR)
        workload.enqueue(task_count)
        for name in LOCKING_CALLS:
            setattr(store, name, partial(call_timed, getattr(store, name)))
        for queue in queues:
            call_times.clear()
            times_before = read_backend_times()
            workload.drain(queue)
            server_time = sum(after - times_before.get(pid, 0) for pid, after in read_backend_times().items())
            lock_times.append(sum(call_times) + server_time)
    return max(lock_times) / task_count


BOTTLENECKS = {
    "redis": ("Redis Cluster: busiest master", busiest_master_time),
    "postgresql": ("PostgreSQL: busiest lock", busiest_lock_time),
}


def main() -> None:
    """Measure the named stores, or both."""
    stores, task_count = read_words(sys.argv[1:], 6000, BOTTLENECKS)
    for store in stores:
        column, measure = BOTTLENECKS[store]
        busy_times = alternate([partial(measure, QUEUE_NAMES[:count], task_count) for count in QUEUE_COUNTS], ROUNDS)
        for count, busy_time in zip(QUEUE_COUNTS, busy_times, strict=True):
            row, ratio = (f"{count} queues", busy_time.over(busy_times[0])) if count > 1 else ("1 queue", None)
            report(row, column, busy_time, duration, ratio)


if __name__ == "__main__":
    main()
