"""Measure a claim among many limit keys that all have room and parked tasks, relative to a claim among 20.

python -m bench.limit_keys [KEYS [STORE ...]]
"""

from __future__ import annotations

import statistics
import sys
import time
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from taskmq.testing.conformance.kit import Kit
from tests.stores import STORES
from tests.support.many_keys import SITUATIONS, prepare

FEW_KEYS, CLAIM_SIZE, ROUNDS = 20, 8, 9


def time_claim(kit: Kit) -> float:
    """Return the seconds of one claim."""
    began = time.perf_counter()
    assert len(kit.reserve(CLAIM_SIZE).deliveries) == CLAIM_SIZE
    return time.perf_counter() - began


def time_claim_among_few_keys(store: str, situation: str) -> float:
    """Return the seconds of one claim in a new store, because a claim serves all of its keys."""
    with TemporaryDirectory() as folder, Kit(STORES[store], Path(folder)) as kit:
        prepare(kit, situation, FEW_KEYS)
        return time_claim(kit)


def measure(store: str, situation: str, key_count: int) -> None:
    """Print the median times of both claims, and their ratio."""
    few = statistics.median(time_claim_among_few_keys(store, situation) for _ in range(ROUNDS))
    with TemporaryDirectory() as folder, Kit(STORES[store], Path(folder)) as kit:
        prepare(kit, situation, key_count)
        many = statistics.median(time_claim(kit) for _ in range(ROUNDS))
    print(f"{store}, {situation}: {many * 1000:.1f} ms / {few * 1000:.1f} ms = {many / few:.2f}", flush=True)


if __name__ == "__main__":
    for store, situation in product(sys.argv[2:] or ("sqlite", "redis", "postgresql", "mariadb"), SITUATIONS):
        measure(store, situation, int(sys.argv[1]) if sys.argv[1:] else 10_000)
