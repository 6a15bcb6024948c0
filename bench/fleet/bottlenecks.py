"""Measure the parts of a store that work on one call at a time: the masters of a cluster, and the locks of queues.

Each function waits for the given seconds, and returns for how many of them the busiest part was in use.
"""

from __future__ import annotations

import random
import time
from collections import Counter

import psycopg

from tests.support.redis_cluster import RedisCluster

SAMPLE_INTERVAL = 0.003
"""The mean pause between two samples of the locks. Its length is random, so that it cannot follow a worker's cycle."""
LOCKED_QUEUES = """
SELECT name FROM taskmq_queues WHERE xmax IN (SELECT transactionid FROM pg_locks WHERE mode='ExclusiveLock' AND granted)
"""
"""A row's ``xmax`` is the last transaction that has locked it, and a transaction locks its own id until it ends."""


def busiest_master_time(cluster: RedisCluster, seconds: float) -> float:
    """Return the CPU time of the busiest master."""

    def read_cpu_times() -> list[float]:
        return [(info := node.info("cpu"))["used_cpu_user"] + info["used_cpu_sys"] for node in cluster.nodes]

    times_before = read_cpu_times()
    time.sleep(seconds)
    return max(after - before for before, after in zip(times_before, read_cpu_times(), strict=True))


def busiest_lock_time(url: str, seconds: float) -> float:
    """Return the time for which the busiest queue on PostgreSQL was locked, estimated from samples."""
    locked_counts, sample_count = Counter[str](), 0
    with psycopg.connect(url, autocommit=True) as connection:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            locked_counts.update(queue for (queue,) in connection.execute(LOCKED_QUEUES))
            sample_count += 1
            time.sleep(random.expovariate(1 / SAMPLE_INTERVAL))
    return seconds * max(locked_counts.values(), default=0) / sample_count
