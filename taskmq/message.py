"""The two values that travel between app, store and worker: Message (published) and Delivery (claimed)."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from taskmq._utils import envelope as codec
from taskmq._utils.durations import Moment
from taskmq.queue import Limit, Partition

DAY = 86400 * 1_000_000
DEFAULT_RETENTION_OK = DAY
DEFAULT_RETENTION_BAD = 7 * DAY
DEFAULT_MAX_ATTEMPTS = 3


class Labels(NamedTuple):
    """What goes with a task and does not count for its idempotency key."""

    headers: Mapping[str, str]
    tags: Sequence[str]
    timeout: int | None


NO_LABELS = Labels({}, (), None)


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a task brings along that has moved here from another store.

    ``created_at``  its acceptance there. ``run_after`` is the time that it has in its line, however long ago
    ``digest``      what was kept there with its key
    """

    created_at: int
    epoch: int = 0
    attempts: int = 0
    digest: str | None = None


HERE = Origin(created_at=0)
"""That of a task which was accepted where it is: its time is the acceptance."""


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A task to be published. Built and checked by the app; a store takes it as it is.

    ``body`` is the encoded Envelope (_utils/envelope.py): opaque to stores. ``version`` belongs to the handler's name
    where claims name what they can run. Durations are microseconds.
    """

    id: str
    queue: str
    handler: str
    body: bytes
    version: str = ""
    priority: int = 0
    run_after: Moment | None = None
    partition: Partition | None = None
    key: str | None = None
    key_ttl: int | None = None
    key_until: str = "retention"
    expires: Moment | None = None
    deadline: Moment | None = None
    max_attempts: int = DEFAULT_MAX_ATTEMPTS
    limit: Limit | None = None
    retention: int | None = None
    tags: tuple[str, ...] = ()
    content: str | None = None
    """Another word for "same content", of who publishes for others; compared instead of all that follows here."""
    bare_content: str | None = None
    """The same without labels, where ``content`` has any."""
    same: tuple[str, ...] = ()
    """More digests that mean the same content, see transport/idempotency.py."""
    origin: Origin | None = None

    def digests(self) -> tuple[str, ...]:
        """The digest that a store keeps with the key, and others that mean the same content when it finds them there.

        Labels do not count. They are in what is kept all the same: publishers of earlier versions compare nothing else.
        Only a key that may outlive its task's record, where labels can be looked up, is kept without them.
        """
        whole = self.digest()
        if not self.may_have_labels:
            return (whole, *self.same)
        bare = self.bare_digest()
        kept = DEFAULT_RETENTION_OK if self.retention is None else self.retention
        outlives = self.origin is None and self.key_ttl is not None and self.key_ttl > kept
        return (*((bare, whole) if outlives else (whole, bare)), *self.same)

    @property
    def may_have_labels(self) -> bool:
        """Whether a look for labels is worth while; nearly always it is not."""
        if self.content is not None:
            return self.bare_content is not None
        return bool(self.tags) or b'"headers":' in self.body or b'"timeout":' in self.body

    def bare_digest(self) -> str:
        """The digest that it would have without labels."""
        if not self.may_have_labels:
            return self.digest()
        return self.digest_with(NO_LABELS) if self.bare_content is None else _hash(self.bare_content.encode())

    def digest_with(self, labels: Labels) -> str:
        """The digest that it would have with these labels instead of its own."""
        headers, tags, timeout = labels
        envelope = msgspec.structs.replace(
            codec.decode(self.body), headers=dict(headers), tags=list(tags), timeout=timeout
        )
        return msgspec.structs.replace(self, body=codec.encode(envelope), tags=tuple(tags), origin=None).digest()

    def digest(self) -> str:
        """A hash of everything but id and key; a default counts as absent."""
        if self.origin is not None and self.origin.digest is not None:
            return self.origin.digest
        if self.content is not None:
            return _hash(self.content.encode())
        partition = self.partition
        now = self.run_after == Moment(0, relative=True)
        content = (
            (self.handler, self.version) if self.version else self.handler,
            self.body,
            self.priority,
            None if now else self.run_after,
            (partition.code, partition.weight, partition.max_running) if partition else None,
            self.expires,
            self.deadline,
            self.max_attempts,
            _terms(self.limit) if self.limit else None,
            self.retention,
            self.tags,
        )
        return _hash(msgspec.msgpack.encode(content))


def _hash(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=16).hexdigest()


def _terms(limit: Limit) -> tuple[object, ...]:
    rate = limit.pace
    return (limit.key, limit.n) if rate is None else (limit.key, limit.n, rate.count, rate.period_us, rate.burst)


def available_at(message: Message, now: int) -> int:
    """The earliest start of a message that is accepted now."""
    if message.run_after is None:
        return now
    return message.run_after.at(now) if message.origin is not None else max(now, message.run_after.at(now))


class Delivery(msgspec.Struct):
    """A leased task in a worker's hands.

    ``attempt``      the number this execution has if it is started
    ``epoch``        the fencing token: a settle is applied only while the store still knows this epoch
    ``lease_until``  store time, microseconds; the worker renews by its own monotonic clock
    ``aging``        the task's queue is an aging one: it keeps claim order whatever its priority
    ``token``        the store's own handle; opaque

    Some stores make it by position: a new field goes to the end.
    """

    id: str
    queue: str
    handler: str
    body: bytes
    priority: int
    attempt: int
    max_attempts: int
    epoch: int
    lease_until: int
    lease: int
    partition: str | None = None
    aging: bool = False
    expires_at: int | None = None
    deadline_at: int | None = None
    created_at: int = 0
    available_at: int = 0
    version: str = ""
    limit_key: str | None = None
    token: Any = None

    @property
    def ordered(self) -> bool:
        """Whether it belongs to an ordered partition."""
        return self.partition is not None and self.partition.startswith("!")
