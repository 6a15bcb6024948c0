"""What handlers and hooks return to be awaited: it runs on the worker's event loop while a handler thread waits for it.

The thread waits, so a coroutine occupies a place of the pool like any other task, and what holds for the others
(leases, prefetch, shutdown) holds for it. Unlike a function in a thread, it can be stopped: by its timeout and by a
cancel, both by ``CancelledError`` at its next ``await``.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from threading import Lock
from typing import Any

from taskmq._utils.clock import monotonic
from taskmq.worker.attempt import Execution, Pause
from taskmq.worker.failure import interrupted, timed_out

Answer = tuple[Any, BaseException | None]
"""What it has returned, and what it has raised instead, or None."""


class CoroutineRun:
    """One pause of an attempt on the loop, from the thread that waits for it."""

    __slots__ = ("_answer", "_cancelled", "_ended", "_loop", "_pause", "_task")

    def __init__(self, loop: asyncio.AbstractEventLoop, pause: Pause) -> None:
        self._loop = loop
        self._pause = pause
        self._task: asyncio.Task[Answer] | None = None
        self._cancelled = False
        self._ended = Lock()
        self._ended.acquire()

    def result(self, context: Context) -> Answer:
        """Run it to its end, in this context, which nobody else may be in."""
        attempt = self._pause.attempt if self._pause.handler else None
        if attempt is not None:
            attempt.coroutine = self
        self._loop.call_soon_threadsafe(self._begin, context)
        self._ended.acquire()
        if attempt is not None:
            attempt.coroutine = None
        return self._answer

    def cancel(self) -> None:
        """Cancel it, from any thread; before it has begun, it does not begin."""
        self._cancelled = True
        if self._task is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._task.cancel)

    # ── on the loop ──

    def _begin(self, context: Context) -> None:
        self._task = self._loop.create_task(self.answer(), context=context)
        self._task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[Answer]) -> None:
        """Not earlier: until now the loop was in the context."""
        self._answer = (None, interrupted()) if task.cancelled() else task.result()
        self._ended.release()

    async def answer(self) -> Answer:
        """What comes of the pause; to be awaited as a task of the loop, in the attempt's context."""
        # The error is a value here: a SystemExit that leaves an asyncio task would end the loop and all the others.
        pause = self._pause
        try:
            if not pause.handler:
                return await pause.begin(), None
            assert pause.attempt is not None
            if self._cancelled or pause.attempt.must_not_begin:
                self._cancelled = True
                pause.drop()
                raise asyncio.CancelledError
            result = await _within(pause.attempt, pause)
            task = asyncio.current_task()
            if self._cancelled and task is not None and task.cancelling():  # the handler caught our CancelledError
                pause.attempt.context._cancel_seen = True
            return result, None
        except asyncio.CancelledError as error:  # ours, or that of something the handler has awaited: its own affair
            return None, interrupted().with_traceback(error.__traceback__) if self._cancelled else error
        except BaseException as error:
            return None, error


async def _within(attempt: Execution, pause: Pause) -> Any:
    """Await the handler for as long as its timeout allows."""
    bound = attempt.timeout
    scope = asyncio.timeout(None if bound is None else attempt.ends_at - monotonic())
    try:
        async with scope:
            result = await pause.begin()
    except TimeoutError as error:
        if bound is not None and scope.expired():
            raise timed_out(bound) from error
        raise
    if bound is not None and scope.expired():
        raise timed_out(bound, "the handler stopped early")
    return result
