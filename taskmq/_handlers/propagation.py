"""Headers that go along with whatever is published: where a trace has begun, who asked.

They are labels: an idempotency key takes no notice of them (``Message.digests``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager

from msgspec.structs import replace

from taskmq._utils import envelope as codec
from taskmq.errors import PayloadTooLarge
from taskmq.message import Message
from taskmq.options import check_labels

Carrier = Callable[[Sequence[Message]], AbstractContextManager[Mapping[str, str]]]
"""Makes what surrounds a publish, and gives the headers that go with each of its messages."""


@contextmanager
def carried(carriers: Sequence[Carrier], messages: Sequence[Message]) -> Iterator[Mapping[str, str]]:
    """The headers of all carriers, for as long as these are published."""
    with ExitStack() as stack:
        headers: dict[str, str] = {}
        for carrier in carriers:
            headers.update(stack.enter_context(carrier(messages)))
        yield headers


def with_headers(message: Message, headers: Mapping[str, str]) -> Message:
    """The message with these, unless it has one of them already, or they are too long for it."""
    if not headers:
        return message
    envelope = codec.decode(message.body)
    if any(name in envelope.headers for name in headers):
        return message
    merged = {**envelope.headers, **headers}
    try:
        check_labels({"headers": merged, "tags": envelope.tags})
    except PayloadTooLarge:
        return message
    return replace(message, body=codec.encode(replace(envelope, headers=merged)))


__all__ = ["Carrier", "carried", "with_headers"]
