"""The locks of limit keys on a database server, which a transaction takes after the locks of its queues.

Each key belongs to one of a fixed number of *buckets*, which bounds the locks that the server must keep. A transaction
shares the *namespace lock*, and locks the buckets of its keys in ascending order. The exclusive namespace lock covers
all keys and their rules. It is the only lock that versions up to 1.2 take.

A claim may discover further keys while it reads heads, and cannot lock their buckets in order. If that causes a
conflict, the transaction is rolled back. Its next attempt takes the exclusive lock, so the conflict cannot recur.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence

BUCKET_COUNT = 1024
"""All versions that use one database must have the same number and the same hash function."""
MAX_BUCKETS = 256
"""A transaction that begins with more buckets takes the exclusive lock instead."""


class LimitLocks:
    """The part of a session that locks limit keys."""

    may_lock_buckets = False
    """Whether this is the first attempt of a transaction that can be repeated."""
    _has_all_limits = False
    _locked_buckets: frozenset[int] = frozenset()

    def _lock_limit_keys(self, keys: Iterable[str]) -> None:
        """Defer the statements that lock these keys, unless they are locked. A first call without keys locks all."""
        if self._has_all_limits:
            return
        buckets = {zlib.crc32(key.encode()) % BUCKET_COUNT for key in keys} - self._locked_buckets
        is_first = not self._locked_buckets
        if is_first and not (self.may_lock_buckets and 0 < len(buckets) <= MAX_BUCKETS):
            self._lock_all_limits()
            self._has_all_limits = True
        elif buckets:
            self._lock_buckets(sorted(buckets), is_first=is_first)
            self._locked_buckets |= buckets

    def _lock_all_limits(self) -> None:
        """Defer the statements that take the exclusive namespace lock."""
        raise NotImplementedError

    def _lock_buckets(self, buckets: Sequence[int], *, is_first: bool) -> None:
        """Defer the statements that lock these buckets. The first call must also share the namespace lock."""
        raise NotImplementedError
