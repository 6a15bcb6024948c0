"""Convert the reply of ``lua/publish.lua`` to receipts or errors."""

from __future__ import annotations

from collections.abc import Sequence

from taskmq.errors import QueueFull, TaskMQError
from taskmq.message import Message
from taskmq.transport.base import Receipt
from taskmq.transport.idempotency import refusal
from taskmq.transport.queue_config import check_room


def receipts(messages: Sequence[Message], answer: Sequence[bytes]) -> list[Receipt]:
    """Return the receipts in a reply, or raise the error if the batch was rejected."""
    if not any(answer):
        return [Receipt(message.id, False) for message in messages]
    if refused(answer):
        raise _refusal(messages, answer)
    return [
        Receipt(holder.decode(), True) if holder else Receipt(message.id, False)
        for message, holder in zip(messages, answer, strict=True)
    ]


def refused(answer: Sequence[bytes]) -> bool:
    """Return whether the reply means that nothing was stored."""
    return bool(answer) and answer[0][:1] == b"!"


def _refusal(messages: Sequence[Message], answer: Sequence[bytes]) -> TaskMQError:
    what, *fields = (word.decode() for word in answer)
    if what == "!full":
        name, most, queued, more = fields
        try:
            check_room(name, int(most), int(queued), int(more))
        except QueueFull as full:
            return full
    batch = {message.id: message for message in messages}
    return refusal([(batch[own], holder) for own, holder in zip(fields[::2], fields[1::2], strict=True)])
