"""Let synchronous store code use a caller's async database connection.

The store code runs in a thread, and each of its statements is awaited on the event loop that owns the connection.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

from taskmq._utils.connections import Bridge

T = TypeVar("T")


class LoopBridge(Bridge):
    """An async connection together with its event loop. Create it on that loop."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._loop = asyncio.get_running_loop()
        self._statement: asyncio.Task[Any] | None = None
        self._cancel_next = False

    async def call(self, function: Callable[[LoopBridge], T]) -> T:
        """Run ``function(self)`` in a thread and return its result.

        A cancellation interrupts one statement and then waits for the thread, which rolls back to its savepoint.
        Otherwise the thread could write after the caller has ended its transaction.
        """
        # Not the loop's default pool: it could be full of calls that wait for a lock which this caller holds.
        executor = ThreadPoolExecutor(1, "taskmq-enqueue")
        result = self._loop.run_in_executor(executor, contextvars.copy_context().run, function, self)
        executor.shutdown(wait=False)
        try:
            await asyncio.wait([result])
        except asyncio.CancelledError:
            self._cancel_next = self._statement is None or not self._statement.cancel()
            while not result.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([result])
            if not result.cancelled():
                result.exception()  # mark it as retrieved
            raise
        return result.result()

    def run(self, start: Callable[[Any], Awaitable[T]]) -> T:
        """Await ``start(connection)`` on the loop, and block the calling thread until it has finished."""
        return asyncio.run_coroutine_threadsafe(self._await(start), self._loop).result()

    async def _await(self, start: Callable[[Any], Awaitable[T]]) -> T:
        if self._cancel_next:
            self._cancel_next = False
            raise asyncio.CancelledError
        self._statement = asyncio.current_task()
        return await start(self.connection)
