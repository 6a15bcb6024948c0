"""``current()`` for handlers that a test calls itself."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any

from taskmq._handlers.context import Context, _current
from taskmq._utils import envelope as codec
from taskmq._utils.envelope import Envelope, Tick
from taskmq._utils.ids import new_id
from taskmq._utils.validation import check_int
from taskmq.message import Message
from taskmq.task import BoundTask
from taskmq.testing.enqueued import check_task
from taskmq.transport.base import Publish, Reserve
from taskmq.transport.memory.transport import MemoryTransport


@contextmanager
def running(task: BoundTask[..., Any], /, *, attempt: int = 1, tick: datetime | None = None) -> Iterator[Context]:
    """Let ``current()`` answer in this ``with`` statement as if a worker ran this task.

    Its options are those of the task: ``running(send.using(headers={"tenant": "7"}), attempt=3)``. ``tick`` is the time
    that a schedule's task stands for. The handler is called by the test, with whatever arguments.
    """
    check_task(task)
    stands_for = None if tick is None else Tick(task.name, 1, round(tick.timestamp() * 1e6), str(tick.tzinfo))
    envelope = Envelope(tick=stands_for, **task._fields.envelope)
    fields = {**task._fields.message, "run_after": None}
    message = Message(id=new_id(), handler=task.name, body=codec.encode(envelope), **fields)
    store = MemoryTransport()
    store.publish(Publish(messages=[message]))
    (delivery,) = store.reserve(Reserve(queues=[message.queue], limit=1, worker="")).deliveries
    delivery.attempt = check_int("attempt", attempt, 1, 1_000_000)
    context = Context(delivery, envelope)
    token = _current.set(context)
    try:
        yield context
    finally:
        _current.reset(token)
