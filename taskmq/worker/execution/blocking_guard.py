"""Guard against handlers that block their worker while they wait for other tasks.

A blocking call in a coroutine would stall the event loop and every other coroutine, so it raises an error. A handler in
a thread may wait, but it keeps its worker slot. If all slots wait for tasks that only this worker would run, the worker
deadlocks. That depends on the other workers, so it is only logged, once for each handler.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from taskmq._utils.validation import covers
from taskmq.errors import TaskMQError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from taskmq._context.context import Context
    from taskmq._handlers.resources import Scope

log = logging.getLogger("taskmq.worker")


class BlockingGuard:
    """The checks that run before a handler waits. ``queues`` are the names and patterns that the worker serves.

    A handler's context also reaches its worker's event loop and resources through this object.
    """

    def __init__(
        self,
        worker: str,
        queues: Collection[str],
        loop: Callable[[], AbstractEventLoop],
        resources: Scope | None = None,
    ) -> None:
        self.worker = worker
        self._queues = queues
        self.loop = loop
        self.resources = resources
        self._warned: set[tuple[str, str]] = set()

    def may_block(self, call: str, instead: str) -> None:
        """Raise TaskMQError if called on the worker's event loop."""
        if "asyncio" not in sys.modules:
            return
        from asyncio import _get_running_loop

        running = _get_running_loop()
        if running is not None and running is self.loop():
            raise TaskMQError(
                f"{call} in a coroutine would stop the worker's event loop, and all coroutines with it: {instead}"
            )

    def waits_for(self, context: Context, queue: str) -> None:
        """Warn once if this handler waits for a task in a queue that the same worker serves."""
        wait = context.handler, queue
        if wait in self._warned or not covers(self._queues, queue):
            return
        self._warned.add(wait)
        log.warning(
            "handler %s waits for the result of a task in queue %s, which this worker also serves. It keeps its slot "
            "while it waits, so the worker deadlocks if all slots wait. Give such tasks their own queue and worker",
            *wait,
        )
