"""The token bucket of a queue with the signatures of 0.1.0, for third-party stores. See policy/queue_rate.py."""

from __future__ import annotations

from taskmq.policy.queue_rate import level_at
from taskmq.queue import Rate

__all__ = ["level_at", "next_token_at", "take", "tokens"]


def tokens(rate: Rate, level: int) -> int:
    """Return how many tasks may start at this level."""
    return level // rate.per_us


def take(rate: Rate, level: int, started: int) -> int:
    """Return the level after this many starts."""
    return level - started * rate.per_us


def next_token_at(rate: Rate, level: int, now: int) -> int | None:
    """Return when the next task may start, or None if one may start now."""
    missing = rate.per_us - level
    return None if missing <= 0 else now + -(-missing // rate.count)
