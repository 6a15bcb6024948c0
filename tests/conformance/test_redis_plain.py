"""Run one conformance family for each script and include on Redis with EVALSHA instead of functions."""

from taskmq.testing.conformance import conformance
from tests.sizes import size
from tests.stores import STORES

FAMILIES = (
    *("publish", "idempotency", "settle", "retries", "leases", "cancel", "hold", "dead_letters", "limits", "gates"),
    *("rates", "turns", "runs", "stats", "workers", "locks", "control", "progress"),
)
globals().update(conformance(STORES["redis-plain"], size(FAMILIES[::3], FAMILIES)))
