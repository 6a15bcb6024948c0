"""Small functions that stores written for earlier releases call."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol

from taskmq.policy.checkpoints import MESSAGE, SENT, accept_message, awaited_keys
from taskmq.policy.partition_fairness import Tagged
from taskmq.transport.base import Capabilities

# ── turns with a single virtual time, up to 1.1 ──


class VirtualTime(Protocol):
    """A queue's single virtual time ``v`` and join counter ``j``."""

    v: int
    j: int


def join(queue: VirtualTime, flow: Tagged) -> None:
    """Update the tag of a flow that has gained an eligible head, in a store without ``Clocks``."""
    queue.j = max(queue.j + 1, queue.v)
    flow.tag = max(flow.tag, queue.j)


# ── messages to long tasks in 1.0 ──


def awaited_key(values: Mapping[str, str], epoch: int) -> str | None:
    """Return the first of ``awaited_keys``, or None if the task is not suspended."""
    return next(iter(awaited_keys(values, epoch)), None)


def count_message(sent: str | None, data: str) -> str | None:
    """Return the value of ``sent`` after one more message, or None if the message would exceed a limit."""
    writes = accept_message(MESSAGE, data, {} if sent is None else {SENT: sent})
    return None if writes is None else writes[SENT]


# ── capabilities ──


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
