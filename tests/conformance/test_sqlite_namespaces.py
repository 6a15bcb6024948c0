"""Namespaces that share a SQLite file are as isolated as separate files."""

from taskmq.testing.conformance import conformance
from taskmq.transport.registry import open_store
from tests.sizes import size

FAMILIES = ("idempotency", "limits", "parking", "stats", "watch", "control", "locks", "workers", "lifecycle")
globals().update(
    conformance(
        lambda clock, folder: open_store(
            f"sqlite:///{folder.parent}/q.db?synchronous=off", namespace=folder.name, clock=clock
        ),
        size(FAMILIES[::3], FAMILIES),
    )
)
