"""Compare three Redis Cluster masters with one Redis server, over TCP and with twelve queues.

All processes share this machine's cores, so the cluster cannot be faster here.

python -m bench.cluster [TASKS]
"""

from __future__ import annotations

import sys
from functools import partial

from bench.common import CLAIMS, alternate, claims, duration, fill, message, report, seconds, work_off
from bench.stores import redis_of
from taskmq.transport.base import Store
from taskmq.transport.registry import open_store
from tests.support.redis_cluster import RedisCluster

QUEUES = tuple(f"q{number}" for number in range(12))
BATCH, ROUNDS = 10, 5
COLUMN = "Redis Cluster"


def publish(store: Store, tasks: int) -> float:
    """Return the tasks per second when batches are enqueued to each queue in turn."""
    return tasks / seconds(lambda: fill(store, tasks, lambda i: message(QUEUES[i // BATCH % 12]), BATCH))


def main(tasks: int) -> None:
    """Report each figure, relative to the single server's."""
    stores = [open_store(url) for url in (redis_of().tcp, RedisCluster().url())]
    for store in stores:
        publish(store, 12 * BATCH)
        work_off(store, 12 * BATCH, BATCH, *QUEUES)  # open the connections and load the scripts
    single_node, three = alternate([partial(publish, store, tasks) for store in stores], ROUNDS)
    report("enqueueing in batches of ten", COLUMN, three, ratio=three.over(single_node))
    single_node, three = alternate([partial(work_off, store, tasks, BATCH, *QUEUES) for store in stores], ROUNDS)
    report("claiming and settling in batches of ten", COLUMN, three, ratio=three.over(single_node))
    for store in stores:
        publish(store, (ROUNDS * CLAIMS + 12) * BATCH)
    single_node, three = alternate([partial(claims, store, BATCH, *QUEUES) for store in stores], ROUNDS)
    report("a claim of ten", COLUMN, three, duration, three.over(single_node))


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 6_000)
