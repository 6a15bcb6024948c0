"""Measure the named parts, or all, on each store. ``SECONDS`` is the duration of a rate measurement."""

import sys
from collections.abc import Callable

from bench.server import claims, dispatch, latency, memory, submits, worker
from bench.server.served import Served, served
from bench.support.stores import read_words

PARTS: dict[str, Callable[[Served, int], object]] = {
    "connections": lambda server, seconds: memory.idle_connections(server),
    "latency": lambda server, seconds: latency.submit_to_start(server, 10 * seconds),
    "submits": submits.single_rates,
    "batches": submits.batch_rates,
    "worker": lambda server, seconds: worker.rate(server, 5000 * seconds),
    "dispatch": dispatch.rates,
    "claims": lambda server, seconds: claims.among_many(server, 50_000 * seconds),
}

if __name__ == "__main__":
    parts = [word for word in sys.argv[1:] if word in PARTS] or list(PARTS)
    stores, seconds = read_words([word for word in sys.argv[1:] if word not in PARTS], 2, ("sqlite", "postgresql"))
    for store in stores:
        with served(store) as server:
            for part in parts:
                PARTS[part](server, seconds)
