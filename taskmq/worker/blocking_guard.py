"""Handlers that wait for other tasks, and what that does to the worker that runs them.

A coroutine that blocks stops the worker's event loop, and with it every other coroutine: that is refused. A handler in
a thread may wait, but keeps its place meanwhile: when every place waits for what only this worker would run, nothing
goes on. Whether it comes to that depends on other workers, so the log says it once for each handler.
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

    from taskmq._handlers.context import Context

log = logging.getLogger("taskmq.worker")


class Waits:
    """What the handlers of this worker ask before they wait. ``queues``: names and patterns of those that it serves."""

    def __init__(self, worker: str, queues: Collection[str], loop: Callable[[], AbstractEventLoop]) -> None:
        self.worker = worker
        self._queues = queues
        self._loop = loop
        self._told: set[tuple[str, str]] = set()

    def may_block(self, call: str, instead: str) -> None:
        """Raise TaskMQError on the worker's event loop."""
        if "asyncio" not in sys.modules:
            return
        from asyncio import _get_running_loop

        running = _get_running_loop()
        if running is not None and running is self._loop():
            raise TaskMQError(
                f"{call} in a coroutine would stop the worker's event loop, and all coroutines with it: {instead}"
            )

    def waits_for(self, context: Context, queue: str) -> None:
        """Say once that this handler waits for tasks of a queue that the worker itself serves."""
        wait = context.handler, queue
        if wait in self._told or not covers(self._queues, queue):
            return
        self._told.add(wait)
        log.warning(
            "handler %s waits for the result of a task in queue %s, which this worker serves, too. It keeps its place "
            "meanwhile: when all places wait, nothing goes on. Give such tasks a queue and a worker of their own",
            *wait,
        )


__all__ = ["Waits"]
