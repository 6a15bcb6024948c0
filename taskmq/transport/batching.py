"""Split messages into batches that a store can take in one call without blocking its other clients for long."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence

from taskmq.message import Message
from taskmq.transport.base import PUBLISH_BATCH, Transport


def max_batch_bytes(store: Transport) -> int:
    """Return the total size of bodies that one publish should not exceed. Most stores set no limit."""
    return getattr(store, "max_batch_bytes", sys.maxsize)


def fits(store: Transport, messages: Sequence[Message]) -> bool:
    """Return whether these messages make one batch."""
    return len(messages) <= PUBLISH_BATCH and sum(len(message.body) for message in messages) <= max_batch_bytes(store)


def batches(store: Transport, messages: Sequence[Message]) -> Iterator[Sequence[Message]]:
    """Yield the messages in order, in batches bounded by count and size. An oversized message is its own batch."""
    limit, start, size = max_batch_bytes(store), 0, 0
    for index, message in enumerate(messages):
        size += len(message.body)
        if index > start and (size > limit or index - start == PUBLISH_BATCH):
            yield messages[start:index]
            start, size = index, len(message.body)
    if messages:
        yield messages[start:]
