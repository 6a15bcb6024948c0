"""Rate limits by key (model.md §8): a token bucket, stored as one timestamp that all of the key's rates share.

Each start *books* the key for one token interval, ``per / count``, after any existing bookings. A task may start while
fewer than ``burst`` intervals are booked ahead. For a single rate this is exactly a token bucket: a full bucket has
nothing booked, and an empty one has ``burst`` intervals booked.

Tasks with the same key may have different rates. Each books its own interval and sees all bookings. Together they never
book more than the elapsed time plus the largest bucket, so a changed rate is not added to that of older waiting tasks.

The interval is rounded up to whole microseconds, so the arithmetic uses integers and is the same in Python and Lua.

A sliding-window rate books in the same way, and also counts its own starts in a ``Window`` of the key. A queue has only
one rate, and uses the bucket in queue_rate.py.

In every function, ``booked`` is the time until which the key is booked. ``-(-a // b)`` divides and rounds up.
"""

from __future__ import annotations

from collections.abc import Sequence

from taskmq.policy.window import Window
from taskmq.queue import Rate


def _cost(rate: Rate) -> int:
    """Return the token interval in microseconds.

    That is the time for which one start books the key.
    """
    return -(-rate.period_us // rate.count)


def burst(rate: Rate) -> int:
    """Return the bucket's capacity."""
    return rate.burst or rate.count


def tokens(rate: Rate, booked: int, now: int, windows: Sequence[Window] = ()) -> int:
    """Return how many tasks may start if the key is booked until ``booked``. Other rates can make this negative."""
    in_bucket = burst(rate) - -(-max(0, booked - now) // _cost(rate))
    if not rate.is_window:
        return in_bucket
    window = _window(rate, windows)
    # a window cannot be evaluated for an earlier time
    return min(in_bucket, window.tokens(now) if now >= window.last else 0)


def _window(rate: Rate, windows: Sequence[Window]) -> Window:
    """Return the key's window for this rate: the stored one, one that 1.0.0 stored, or else an empty one."""
    empty = Window.of(rate)
    by_period = {window.period: window for window in windows if window.size == empty.size}
    return by_period.get(empty.period) or by_period.get(Window.legacy_period(rate), empty)._replace(period=empty.period)


def count_start(rate: Rate, windows: Sequence[Window], now: int) -> list[Window]:
    """Return the key's windows after one more start."""
    current_window = _window(rate, windows)
    return [window for window in windows if window is not current_window] + [current_window.add(1, now)]


def book(rate: Rate, booked: int, now: int, count: int = 1) -> int:
    """Return the time until which the key is booked after ``count`` more starts."""
    return max(booked, now) + count * _cost(rate)


def room_at(rate: Rate, booked: int, count: int) -> int:
    """Return when ``count`` tasks may start in one burst. ``count`` must not exceed ``burst``."""
    return booked - (burst(rate) - count) * _cost(rate)


def next_token_at(rate: Rate, booked: int, seen: int, windows: Sequence[Window] = ()) -> int | None:
    """Return when the first token comes that was not there at ``seen``, or None if none was missing."""
    token_count = max(0, tokens(rate, booked, seen, windows)) + 1
    if token_count > burst(rate):
        return None
    in_bucket = room_at(rate, booked, token_count)
    return max(in_bucket, _window(rate, windows).room_at(token_count)) if rate.is_window else in_bucket


def opens_at(rate: Rate, booked: int, now: int, windows: Sequence[Window] = ()) -> int | None:
    """Return when the next task may start, or None if one may start now."""
    return next_token_at(rate, booked, now, windows) if tokens(rate, booked, now, windows) <= 0 else None


def tokens_gained(rate: Rate, booked: int, seen: int, now: int, windows: Sequence[Window] = ()) -> int:
    """Return how many tokens have come since ``seen``."""
    return max(0, tokens(rate, booked, now, windows)) - max(0, tokens(rate, booked, seen, windows))


# Names of 0.1.0, which third-party stores import.
came = tokens_gained
