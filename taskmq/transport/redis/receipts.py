"""The reply of a publish (``lua/publish.lua``) as receipts or errors."""

from __future__ import annotations

from collections.abc import Sequence

from taskmq.errors import QueueFull, TaskMQError
from taskmq.message import Message
from taskmq.transport.base import Receipt
from taskmq.transport.idempotency import refusal
from taskmq.transport.queue_config import check_room


def receipts(messages: Sequence[Message], answer: Sequence[bytes]) -> list[Receipt]:
    """The receipts of a publish. Raises the error if it was refused."""
    if not any(answer):
        return [Receipt(message.id, False) for message in messages]
    if refused(answer):
        raise _refusal(messages, answer)
    return [
        Receipt(holder.decode(), True) if holder else Receipt(message.id, False)
        for message, holder in zip(messages, answer, strict=True)
    ]


def refused(answer: Sequence[bytes]) -> bool:
    """Whether nothing was stored."""
    return bool(answer) and answer[0][:1] == b"!"


def _refusal(messages: Sequence[Message], answer: Sequence[bytes]) -> TaskMQError:
    what, *words = (word.decode() for word in answer)
    if what == "!full":
        name, most, queued, more = words
        try:
            check_room(name, int(most), int(queued), int(more))
        except QueueFull as full:
            return full
    batch = {message.id: message for message in messages}
    return refusal([(batch[own], holder) for own, holder in zip(words[::2], words[1::2], strict=True)])
