"""What programs of the library say to a server: the verbs of ``transport/base.py`` that a token may use.

Each is a request to ``/v1/store/VERB``. Operators' hands on queues and partitions have routes of their own, which the
library takes, too.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic, TypeVar

import msgspec

from taskmq.message import Message
from taskmq.outcome import Outcome
from taskmq.state import Progress
from taskmq.transport.base import Find, Line, Order, Reserve, Reserved, WorkerInfo

T = TypeVar("T")

PATH = "/v1/store/"
MOST = 1000
"""Tasks that one request is about."""


class Answer(msgspec.Struct, Generic[T]):
    """Around every answer."""

    data: T


class Publish(msgspec.Struct, frozen=True):
    """Store these messages, all or none."""

    messages: Sequence[Message]


class Ended(msgspec.Struct, frozen=True):
    """A delivery, by the token that came with it, and how it ended."""

    token: str
    outcome: Outcome
    started_ago: int | None = None


class Exchange(msgspec.Struct, frozen=True):
    """End these deliveries, then claim."""

    ended: Sequence[Ended] = ()
    claim: Reserve | None = None


class Exchanged(msgspec.Struct, frozen=True):
    """Whether each was settled, and what the claim has brought."""

    settled: list[bool]
    reserved: Reserved | None = None


class Renewal(msgspec.Struct, frozen=True):
    """A delivery that is still held, whether its handler has been started, and news of its progress."""

    token: str
    started: bool
    progress: Progress | None = None


class Extend(msgspec.Struct, frozen=True):
    """Renew these leases, and mark which of them are started."""

    items: Sequence[Renewal]


class Wait(msgspec.Struct, frozen=True):
    """Answer when there may be work in these queues, or after ``timeout`` seconds."""

    queues: Sequence[str]
    timeout: float
    without: Sequence[tuple[str, str]] = ()


class Heartbeat(msgspec.Struct, frozen=True):
    """A worker is alive."""

    worker: WorkerInfo
    ttl: int


class Tasks(msgspec.Struct, frozen=True):
    """These tasks. ``queue``: where dead letters go that are replayed."""

    ids: Sequence[str]
    queue: str | None = None


class Search(msgspec.Struct, frozen=True):
    """A page of tasks."""

    find: Find


class Names(msgspec.Struct, frozen=True):
    """Queues, keys or workers; none: all."""

    names: Sequence[str] = ()


class Partitions(msgspec.Struct, frozen=True):
    """Partitions of a queue."""

    queue: str
    codes: Sequence[str] = ()
    stopped: bool = False
    after: str | None = None
    limit: int | None = None
    by: Order = "code"


class Listing(msgspec.Struct, frozen=True):
    """A page of a queue's tasks in one state."""

    line: Line


class Nothing(msgspec.Struct, frozen=True):
    """No arguments."""
