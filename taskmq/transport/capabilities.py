"""The capabilities that the memory, SQL and Redis stores share."""

from __future__ import annotations

from taskmq.transport.base import Capabilities


def with_all_features(*, durable: bool, shared: bool) -> Capabilities:
    """Return the capabilities of a store that implements every optional feature."""
    return Capabilities(
        durable=durable,
        shared=shared,
        reruns=True,
        debounce=True,
        batches=True,
        lists_claims=True,
        topics=True,
        budgets=True,
        fairness=True,
        customers=True,
    )
