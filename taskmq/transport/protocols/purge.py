"""An optional store protocol that lets ``QueueControl.purge`` empty a queue without listing its tasks.

With other stores, ``purge`` lists the tasks page by page and cancels them.
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from taskmq.transport.markers import marked_by


@runtime_checkable
@marked_by("cancel_waiting")
class SupportsPurge(Protocol):
    """A store that can cancel tasks in bulk. The operation may raise TransportError."""

    def cancel_waiting(self, queue: str, partition: str | None = None) -> int:
        """Cancel every waiting task of a queue or partition, whatever it waits for, and return the count.

        Running tasks and tasks enqueued during the call are unaffected. Other clients are blocked for one batch at
        most.
        """
