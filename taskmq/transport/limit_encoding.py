"""Encode the terms of a rate-limited ``Limit`` as the string "n,count,microseconds,burst".

Numbers are zero-padded so that the strings sort, and 0 means unset. Where a store has only a key and a number, the
terms follow the key after a control character (``join``). Keys cannot contain control characters, so a worker of a
version without such rates rejects the task instead of running it unlimited.
"""

from __future__ import annotations

from functools import lru_cache

from taskmq.queue import Limit, Rate

MARK = "\x1f"


def terms(limit: Limit) -> str:
    """Return the encoded terms of a limit, or an empty string if it has no rate."""
    rate = limit.pace
    return "" if rate is None else f"{limit.n or 0:07},{rate.count:07},{rate.per_us:011},{rate.burst or 0:07}"


@lru_cache(1024)
def with_terms(key: str, text: str) -> Limit:
    """Return the limit with this key and these encoded terms."""
    n, count, per, burst = map(int, text.split(","))
    return Limit(key, n or None, rate=Rate(count=count, per=per / 1e6, burst=burst or None))


def join(limit: Limit) -> tuple[str, int]:
    """Return the key and number to store for a limit."""
    text = terms(limit)
    return (limit.key + MARK + text, 0) if text else (limit.key, limit.n or 0)


def part(key: str, n: int | None) -> Limit:
    """Return the limit for a stored key and number. This is the inverse of ``join``."""
    plain, mark, text = key.partition(MARK)
    return with_terms(plain, text) if mark else Limit(key, n or 1)


def plain_key(key: str | None) -> str | None:
    """Return a stored key without its terms."""
    return None if key is None else key.partition(MARK)[0]
