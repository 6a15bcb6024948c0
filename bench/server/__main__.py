"""Measure every figure on each store. ``SECONDS`` is the duration of a rate measurement."""

from __future__ import annotations

import sys

from bench.server import claims, dispatch, latency, memory, submits, worker
from bench.server.served import served
from bench.support.stores import read_words

if __name__ == "__main__":
    stores, seconds = read_words(sys.argv[1:], 2, ("sqlite", "postgresql"))
    for store in stores:
        with served(store) as at:
            memory.idle_connections(at)
            latency.submit_to_start(at, 10 * seconds)
            submits.single_rates(at, seconds)
            submits.batch_rates(at, seconds)
            worker.rate(at, 5000 * seconds)
            dispatch.rates(at, seconds)
            claims.among_many(at, 50_000 * seconds)
