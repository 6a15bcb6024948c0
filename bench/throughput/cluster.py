"""Compare three Redis Cluster masters with one Redis server, over TCP and with twelve queues.

All processes share this machine's cores, so the cluster cannot be faster here.

python -m bench.throughput.cluster [TASKS]
"""

import sys
import zlib
from contextlib import ExitStack
from functools import partial

from bench.support.common import (
    CLAIMS,
    Median,
    alternate,
    claims,
    duration,
    fill,
    message,
    percent,
    report,
    seconds,
    work_off,
)
from bench.support.stores import redis_of
from taskmq import App, QueueConfig
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from tests.support.redis_cluster import RedisCluster

QUEUES = tuple(f"q{number}" for number in range(12))
BATCH, ROUNDS = 10, 5
COLUMN = "Redis Cluster"


def enqueue(store: Store, tasks: int) -> float:
    """Return the tasks per second when batches are enqueued to each queue in turn."""
    return tasks / seconds(lambda: fill(store, tasks, lambda i: message(QUEUES[i // BATCH % 12]), BATCH))


def report_masters(cluster: RedisCluster, tasks: int) -> None:
    """Report each master's part of the CPU time, with 1,000 customers divided as in docs/operation/redis.md."""

    def cpu_times() -> list[float]:
        return [(info := node.info("cpu"))["used_cpu_user"] + info["used_cpu_sys"] for node in cluster.nodes]

    queues = [f"sync{number}" for number in range(1, 7)]
    plans = dict.fromkeys(queues, QueueConfig(partition_max_running=2))
    with App(cluster.url("customers:"), queues=plans) as app, ExitStack() as workers:
        sync, handles = app.task(name="sync")(lambda: None), []
        for queue in queues:
            workers.enter_context(app.worker(queues=[queue]))
        times_before = cpu_times()
        for number in range(tasks):
            customer = f"customer{number // 3 % 1000}"
            queue = queues[zlib.crc32(customer.encode()) % len(queues)]
            handles.append(sync.using(queue=queue, partition=customer, ordered_by=number // 3).enqueue())
        for handle in handles:
            handle.result(timeout=60)
        times = [after - before for before, after in zip(times_before, cpu_times(), strict=True)]
    for number, cpu_time in enumerate(times, 1):
        row = f"customers in six queues: part of master {number} in the CPU time"
        report(row, COLUMN, Median([cpu_time / sum(times)]), percent)


def main(tasks: int) -> None:
    """Report each figure, relative to the single server's."""
    cluster = RedisCluster()
    stores = [open_store(url) for url in (redis_of().tcp, cluster.url())]
    for store in stores:
        enqueue(store, 12 * BATCH)
        work_off(store, 12 * BATCH, BATCH, *QUEUES)  # open the connections and load the scripts
    single_node, three = alternate([partial(enqueue, store, tasks) for store in stores], ROUNDS)
    report("enqueueing in batches of ten", COLUMN, three, ratio=three.over(single_node))
    single_node, three = alternate([partial(work_off, store, tasks, BATCH, *QUEUES) for store in stores], ROUNDS)
    report("claiming and settling in batches of ten", COLUMN, three, ratio=three.over(single_node))
    for store in stores:
        enqueue(store, (ROUNDS * CLAIMS + 12) * BATCH)
    single_node, three = alternate([partial(claims, store, BATCH, *QUEUES) for store in stores], ROUNDS)
    report("a claim of ten", COLUMN, three, duration, three.over(single_node))
    report_masters(cluster, tasks)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 6_000)
