"""The capabilities that the memory, SQL and Redis stores share."""

from __future__ import annotations

from dataclasses import replace

from taskmq.transport.base import Capabilities

SUPPORTED_STORES = "redis://, postgresql://, mysql:// and sqlite://"
"""The stores to name when another store lacks a feature."""


def with_all_features(*, durable: bool, shared: bool) -> Capabilities:
    """Return the capabilities of a store that implements every optional feature of version 1.1.

    Stores that were written for that version call this function, so it must not gain a later feature.
    """
    return Capabilities(
        durable=durable,
        shared=shared,
        reruns=True,
        debounce=True,
        batches=True,
        lists_claims=True,
        topics=True,
        budgets=True,
    )


def builtin_capabilities(*, durable: bool, shared: bool) -> Capabilities:
    """Return the capabilities of version 1.2. Its stores call this function, so it must not gain a later feature."""
    return replace(with_all_features(durable=durable, shared=shared), fairness=True, customers=True)


def current_capabilities(*, durable: bool, shared: bool) -> Capabilities:
    """Return the capabilities of a store that is part of taskmq, and so has every feature of this version."""
    return replace(builtin_capabilities(durable=durable, shared=shared), shares=True)
