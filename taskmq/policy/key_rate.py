"""How many tasks of a key a rate lets start now (model.md §8): a token bucket in one number that all rates share.

Each start *books* the key for the time that a token takes to come, ``per / count``, behind what is booked already. A
task may start while fewer than ``burst`` such times are booked ahead. With one rate this is its token bucket to the
microsecond: a full one has nothing booked, an empty one ``burst`` times ``per / count``.

Tasks of one key may have different rates: each books what it costs by its own, and looks at what all have booked. So
their starts never cost more time than has passed and the largest bucket holds, and a rate that is changed while old
tasks wait is not added to theirs.

A token takes a whole number of microseconds, rounded up. So it is integer arithmetic, the same in Python and Lua.

A rate that is a sliding window books in the same way, and also counts its own starts in a ``Window`` of the key.

Rejected: *a bucket for each rate of a key*. To lower a rate would let old tasks and new ones start side by side, more
than before. (The bucket of a queue, which has one rate, is queue_rate.py.)
"""

from __future__ import annotations

from collections.abc import Sequence

from taskmq.policy.window import Window
from taskmq.queue import Rate


def _cost(rate: Rate) -> int:
    """Microseconds that a token takes to come."""
    return -(-rate.period_us // rate.count)


def burst(rate: Rate) -> int:
    """Most tokens that there are at once."""
    return rate.burst or rate.count


def tokens(rate: Rate, booked: int, now: int, windows: Sequence[Window] = ()) -> int:
    """How many tasks may start, where the key is booked until then; below 0 if others have booked more than fits."""
    in_bucket = burst(rate) - -(-max(0, booked - now) // _cost(rate))
    if not rate.is_window:
        return in_bucket
    window = _window(rate, windows)
    return min(in_bucket, window.tokens(now) if now >= window.last else 0)  # a window does not know its past


def _window(rate: Rate, windows: Sequence[Window]) -> Window:
    empty = Window.of(rate)
    return next((one for one in windows if (one.size, one.period) == (empty.size, empty.period)), empty)


def count_start(rate: Rate, windows: Sequence[Window], now: int) -> list[Window]:
    """Return the key's windows after one more start."""
    own = _window(rate, windows)
    return [one for one in windows if one is not own] + [own.add(1, now)]


def book(rate: Rate, booked: int, now: int, count: int = 1) -> int:
    """Until when the key is booked after so many more starts."""
    return max(booked, now) + count * _cost(rate)


def room_at(rate: Rate, booked: int, count: int) -> int:
    """When so many may start at once, at most ``burst``."""
    return booked - (burst(rate) - count) * _cost(rate)


def next_token_at(rate: Rate, booked: int, seen: int, windows: Sequence[Window] = ()) -> int | None:
    """Return when the first token comes that was not there at ``seen``, or None if none was missing."""
    wanted = max(0, tokens(rate, booked, seen, windows)) + 1
    if wanted > burst(rate):
        return None
    in_bucket = room_at(rate, booked, wanted)
    return max(in_bucket, _window(rate, windows).room_at(wanted)) if rate.is_window else in_bucket


def opens_at(rate: Rate, booked: int, now: int, windows: Sequence[Window] = ()) -> int | None:
    """Return when the next task may start, or None if one may start now."""
    return next_token_at(rate, booked, now, windows) if tokens(rate, booked, now, windows) <= 0 else None


def came(rate: Rate, booked: int, seen: int, now: int, windows: Sequence[Window] = ()) -> int:
    """Return how many tokens have come since ``seen``."""
    return max(0, tokens(rate, booked, now, windows)) - max(0, tokens(rate, booked, seen, windows))
