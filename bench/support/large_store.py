"""Fill a store with many waiting and finished tasks.

Half of the finished tasks have failed. A third of the waiting tasks are due but unclaimed, and a third are in many
partitions, some of which are blocked. Only one task has the rare handler.
"""

import msgspec

from bench.support.common import claim, fill, message
from taskmq._model.message import Message
from taskmq._stores.base import Settle, Settlement, Store
from taskmq.outcome import Ack, Dead

BATCH = 1000
TO_A_PARTITION = 5
"""The number of tasks in each partition."""
STOPPED = 60


def _waiting(i: int) -> Message:
    if i % 3 == 2:
        return message(delay=1e-6)
    return message(partition=f"!{i // 3 // TO_A_PARTITION}" if i % 3 else None)


def fill_up(opened: Store, tasks: int) -> None:
    """Create this many finished tasks, and as many waiting ones."""
    for _ in range(0, tasks, BATCH):
        fill(opened, BATCH, lambda i: message())
        deliveries = claim(opened, BATCH)
        ends = [Settlement(delivery, Dead("E: gone") if i % 2 else Ack()) for i, delivery in enumerate(deliveries)]
        opened.settle(Settle(items=ends))
    fill(opened, tasks, _waiting)
    fill(opened, 1, lambda i: msgspec.structs.replace(message(), handler="rare"))
    for i in range(STOPPED):
        opened.pause_partition("q", f"!{i * 7}", True)
