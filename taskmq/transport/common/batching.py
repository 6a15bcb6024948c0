"""Split messages into batches that a store can take in one call without blocking its other clients for long."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence

from taskmq.errors import TaskMQError
from taskmq.message import Message
from taskmq.transport.base import PUBLISH_BATCH, Transport
from taskmq.transport.traits import traits_of


def _sizes(store: Transport, messages: Sequence[Message]) -> list[int]:
    """Measure each message with the store's ``message_bytes``, or by its body if the store has no such method."""
    measure = traits_of(store).message_bytes
    return [len(message.body) for message in messages] if measure is None else list(map(measure, messages))


def fits(store: Transport, messages: Sequence[Message]) -> bool:
    """Return whether these messages make one batch."""
    return len(messages) <= PUBLISH_BATCH and sum(_sizes(store, messages)) <= traits_of(store).max_batch_bytes


def batches(store: Transport, messages: Sequence[Message]) -> Iterator[Sequence[Message]]:
    """Yield the messages in order, in batches bounded by count and size. An oversized message is its own batch.

    A store with ``stages_batches`` sends a large batch in parts by itself, so only the count applies.
    """
    limit = sys.maxsize if traits_of(store).stages_batches else traits_of(store).max_batch_bytes
    start = size = 0
    for index, message_bytes in enumerate(_sizes(store, messages)):
        size += message_bytes
        if index > start and (size > limit or index - start == PUBLISH_BATCH):
            yield messages[start:index]
            start, size = index, message_bytes
    if messages:
        yield messages[start:]


def report_stored_tasks(error: TaskMQError, stored: int, total: int) -> None:
    """Correct the message of an error that a later batch of one call raised, because earlier batches remain stored."""
    if stored and error.args:
        text = re.sub("(?i)nothing was stored", "this part of the call was not stored", str(error.args[0]))
        error.args = (f"{text}. The first {stored:,} of the {total:,} tasks were stored: omit them if you try again",)
