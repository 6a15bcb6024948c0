"""Measure every figure on each store. ``TASKS`` is the number of delayed tasks; the other figures have fixed sizes."""

import sys

from bench.server.served import served
from bench.support.stores import read_words
from bench.tenants import future, light, many, nodes

if __name__ == "__main__":
    stores, tasks = read_words(sys.argv[1:], 100_000, ("sqlite", "postgresql", "mariadb"))
    for store in stores:
        with served(store) as at:
            with served(store) as elsewhere:
                light.during_a_flood(at, elsewhere, min(300, tasks))
            nodes.spread(at)
            nodes.peak(at)
            future.among_scheduled(at, tasks)
            many.many_applications(at, max(1, tasks // 100))
