"""What our queues and exchanges on the broker are called, and how they are declared.

Everything begins with ``taskmq.<namespace>.``. Names that users give have no ``!``, ``@``
or ``|``; a dot in a namespace becomes the last of these, so that no two namespaces share a queue.
"""

from __future__ import annotations

import hashlib
import zlib
from typing import Any, NamedTuple

SHARDS = 8
"""Queues that hold the ordered partitions of one queue of ours: so many workers at most share them."""

PERMISSIONS = r"^(taskmq\.|amq\.default$)"
"""The pattern that a user needs for configure, write and read. RabbitMQ calls the default exchange ``amq.default``."""

RETURNS = 1_000_000
"""How often a message may come back. Never -1: on 4.x that is "unlimited", on 3.10 "drop it at its first return"."""
CONSUMER_TIMEOUT = 10**10
"""Milliseconds that a task may take before the broker gives it to another; versions before 3.12 have one for all."""
QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": RETURNS}
LINE = {**QUORUM, "x-consumer-timeout": CONSUMER_TIMEOUT}
BOUNDED = {**LINE, "x-overflow": "reject-publish"}
"""At a policy's ``max-length``, reject new messages. RabbitMQ's default would drop the oldest ones."""

LAYOUT = 2
"""The queue arguments that new namespaces get. RabbitMQ cannot change the arguments of an existing queue, so a
namespace keeps layout 1, which has no protection against policies, until ``migrate.py`` rebuilds its queues."""
MAX_RETURNS = 5
"""Readers renew a message that was returned this often, so that no policy's ``delivery-limit`` removes it."""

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
        self.relay = f"{self.directory}.relay"
        self.news = f"{self.prefix}.news"
        self.workers = f"{self.prefix}.workers"
        self.canary = f"{self.prefix}.canary"
        self.layout = f"{self.prefix}.layout.{LAYOUT}"
        self.migrating = f"{self.prefix}.migrating"
        """The last two are exchanges that serve only as markers, because no policy can remove an exchange."""

    def arguments(self, name: str, queue: str | None, layout: int) -> dict[str, Any]:
        """Return the arguments of a broker queue. ``queue`` is the queue whose waiting tasks it holds, if any.

        In layout 2, a task that a policy removes becomes a dead letter.
        """
        if name == self.directory:
            return QUORUM if layout < LAYOUT else QUORUM | dead_lettering(self.relay)
        if name == self.relay:
            return QUORUM | dead_lettering(self.directory) | {"x-message-ttl": 1}
        shard = {"x-single-active-consumer": True} if ".!" in name else {}
        if layout < LAYOUT:
            return LINE | shard
        return BOUNDED | shard | ({} if queue is None else dead_lettering(self.dead(queue)))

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

    def members(self, queue: str) -> str:
        """Return the empty queue whose consumers are the workers that share the ordered partitions of a queue."""
        return f"{self.prefix}.members.{queue}"

    def auxiliary(self, queue: str) -> list[str]:
        """Return the broker queues of a queue that hold no tasks. Layout 1 used ``roll`` instead of ``members``."""
        return [self.members(queue), f"{self.prefix}.roll.{queue}", self.deaths(queue)]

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


def dead_lettering(target: str) -> dict[str, Any]:
    """Return the arguments that move rejected and expired messages to ``target`` without the risk of losing them."""
    return {
        "x-overflow": "reject-publish",
        "x-dead-letter-strategy": "at-least-once",
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": target,
    }
