"""What our queues and exchanges on the broker are called, and how they are declared.

Everything begins with ``taskmq.<namespace>.``, so one permission covers it. Names that users give have no ``!``, ``@``
or ``|``; a dot in a namespace becomes the last of these, so that no two namespaces share a queue.
"""

from __future__ import annotations

import hashlib
import zlib
from typing import Any, NamedTuple

SHARDS = 8
"""Queues that hold the ordered partitions of one queue of ours: so many workers at most share them."""

RETURNS = 1_000_000
"""How often a message may come back. Never -1: on 4.x that is "unlimited", on 3.10 "drop it at its first return"."""
CONSUMER_TIMEOUT = 10**10
"""Milliseconds that a task may take before the broker gives it to another; versions before 3.12 have one for all."""
QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": RETURNS}
LINE = {**QUORUM, "x-consumer-timeout": CONSUMER_TIMEOUT}
SHARD = {**LINE, "x-single-active-consumer": True}

Pair = tuple[str, str]
"""A handler and its version."""


class Line(NamedTuple):
    """A line of unpartitioned tasks: of one queue and priority, and, if ``pair`` is set, for workers that know it."""

    queue: str
    priority: int
    pair: Pair | None = None


class Names:
    """The names of one namespace."""

    def __init__(self, namespace: str) -> None:
        self.prefix = f"taskmq.{namespace.replace('.', '|')}"
        self.directory = f"{self.prefix}.directory"
        self.news = f"{self.prefix}.news"
        self.workers = f"{self.prefix}.workers"

    def line(self, line: Line) -> str:
        """Where tasks wait."""
        name = f"{self.prefix}.q.{line.queue}.{line.priority}"
        if line.pair is None:
            return name
        digest = hashlib.blake2b("\0".join(line.pair).encode(), digest_size=6).hexdigest()
        return f"{name}@{digest}"

    def shard(self, queue: str, number: int) -> str:
        """Where some of the ordered partitions of a queue wait."""
        return f"{self.prefix}.q.{queue}.!{number}"

    def roll(self, queue: str) -> str:
        """Whose consumers are the workers that take ordered partitions of a queue."""
        return f"{self.prefix}.roll.{queue}"

    def deaths(self, queue: str) -> str:
        """Where it is noted with which tasks of a queue's ordered partitions workers have died."""
        return f"{self.prefix}.deaths.{queue}"

    def dead(self, queue: str) -> str:
        """Where the dead letters of a queue lie."""
        return f"{self.prefix}.dead.{queue}"

    def later(self, step: int) -> str:
        """A step of the ladder that delayed tasks climb down."""
        return f"{self.prefix}.later.{step}"

    def lock(self, name: str) -> str:
        """A named lease."""
        return f"{self.prefix}.lock.{name}"


def shard_of(code: str) -> int:
    """Which shard an ordered partition belongs to: for ever the same."""
    return zlib.crc32(code.encode()) % SHARDS


def arguments(name: str) -> dict[str, Any]:
    """How a line, shard or place for dead letters is declared."""
    return SHARD if ".!" in name else LINE


__all__ = ["LINE", "QUORUM", "SHARD", "SHARDS", "Line", "Names", "Pair", "arguments", "shard_of"]
