"""Run the conformance suite through PgBouncer in transaction mode, without prepared statements or notifications."""

from __future__ import annotations

from pathlib import Path

from taskmq.testing.clock import FakeClock
from taskmq.transport.base import Store
from taskmq.transport.registry import open_store
from tests.conformance.sampling import sample_each_family
from tests.sizes import exhaustive
from tests.stores.conformance import conformance
from tests.support.pgbouncer import pgbouncer


def _opened(clock: FakeClock, folder: Path) -> Store:
    pooler = pgbouncer()
    return open_store(pooler.url(pooler.server.place(str(folder)), prepared="off"), clock=clock)


FAMILIES = ("publish", "order", "turns", "settle", "leases", "limits", "watch", "processes", "checkpoints")
globals().update(sample_each_family(conformance(_opened, FAMILIES), 4, others=exhaustive))
