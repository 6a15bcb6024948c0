"""One coroutine handler on the event loop itself: its first step at once, the rest as part of an asyncio task.

Most handlers of a queue are short, and many never wait. An asyncio task for each of them, made, scheduled and called
back, costs more than such a handler. So the *runner* of the pool, which is an asyncio task itself, takes the first
step of a coroutine. If it ends there, the runner goes on with the next job; if it waits for something, the runner
becomes the task of this one coroutine and ends with it, and the pool starts another runner. Why that is sound:

* ``asyncio.current_task()`` is a real task from the first step on, and the same one until the end. So
  ``asyncio.timeout``, TaskGroup, and libraries that keep things by task work; only coroutines that never wait share
  a task with others, one after another.
* Each attempt has a copied context of its own for all its steps, hooks included: what they set in a ContextVar nobody
  else sees. A task cannot change its own context, but whoever drives a coroutine by hand can run each step in any.
* Nothing is left over: a task that has been cancelled, or told to cancel, ends with its coroutine and is never used
  again. A coroutine that cancels its own task and returns without waiting is found out by ``cancelling()``.

Rejected: driving the first step outside of any task and making one when it waits (``current_task()`` is None or another
one at first, and ``asyncio.timeout`` around the first await would cancel the wrong one); long-lived tasks, one a place
(as fast, but everything kept by task leaks from one job into the next).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Generator
from contextvars import copy_context
from types import CoroutineType
from typing import Any

from taskmq._utils.clock import monotonic
from taskmq.message import Delivery
from taskmq.outcome import Outcome
from taskmq.worker.attempt import Pause
from taskmq.worker.executor import Executor
from taskmq.worker.failure import interrupted, timed_out


class Drive:
    """Drives one attempt to its outcome. On the loop's thread, except ``cancel``."""

    __slots__ = (
        "_cancelled",
        "_context",
        "_coroutine",
        "_executor",
        "_expired",
        "_future",
        "_loop",
        "_pause",
        "_task",
    )

    def __init__(self, executor: Executor, loop: asyncio.AbstractEventLoop) -> None:
        self._executor = executor
        self._loop = loop
        self._context = copy_context()
        self._expired = False
        self._cancelled = False
        self._task: asyncio.Task[Any] | None = None

    def begin(self, delivery: Delivery) -> Outcome | None:
        """Take the first step; the outcome if that was all. Otherwise ``rest`` is to be awaited."""
        return self._go_on(self._context.run(self._executor.start, delivery))

    async def rest(self) -> Outcome:
        """What comes after the first wait, in the running task, which is the attempt's own from now on."""
        self._task = asyncio.current_task()
        ended = None
        while ended is None:
            timer = self._watch_over(self._pause)
            value, error = await _Rest(self._context, self._coroutine, self._future)
            if timer is not None:
                timer.cancel()
            ended = self._go_on(self._after(self._pause, value, error))
        self._task = None
        return ended

    def cancel(self) -> None:
        """Have the handler cancelled at its next wait. From any thread."""
        try:
            self._loop.call_soon_threadsafe(self._cancel)
        except RuntimeError:  # the loop is closed
            pass

    def _go_on(self, step: Outcome | Pause) -> Outcome | None:
        """Go on from pause to pause until the attempt has ended, or waits for something."""
        run = self._context.run
        while type(step) is Pause:
            try:
                if step.handler:
                    self._take_charge(step)
                made = run(step.begin)
                self._coroutine = made if type(made) is CoroutineType else _awaited(made)
                self._future = run(self._coroutine.send, None)
            except StopIteration as stop:
                step = self._after(step, stop.value, None)
            except BaseException as error:
                step = self._after(step, None, error)
            else:
                self._pause = step
                return None
        return step  # type: ignore[return-value]

    def _after(self, pause: Pause, value: Any, error: BaseException | None) -> Outcome | Pause:
        """What has been awaited is over: the attempt goes on."""
        self._executor.end_fork()
        if pause.handler:
            assert pause.attempt is not None
            pause.attempt.coroutine = None
            if isinstance(error, asyncio.CancelledError):
                error = self._meaning(pause, error)
            elif error is None and self._expired:  # the handler caught our CancelledError and returned
                value, error = None, timed_out(pause.attempt.timeout or 0.0, "the handler stopped early")
            elif error is None and self._cancelled:
                pause.attempt.context._cancel_seen = True
        return self._context.run(pause.then, pause.attempt, value, error)

    # ── timeouts and cancels ──

    def _take_charge(self, pause: Pause) -> None:
        """From now on the handler can be cancelled; raises CancelledError when it is not to begin."""
        assert pause.attempt is not None
        pause.attempt.coroutine = self
        if pause.attempt.must_not_begin:
            self._cancelled = True
            pause.drop()
            raise asyncio.CancelledError

    def _watch_over(self, pause: Pause) -> asyncio.TimerHandle | None:
        """See to it that a handler that waits ends in time, or at once if it was cancelled during its first step."""
        attempt = pause.attempt
        if not pause.handler or attempt is None:
            return None
        if attempt.told:
            self._cancel()
        return None if attempt.timeout is None else self._loop.call_later(attempt.ends_at - monotonic(), self._expire)

    def _cancel(self) -> None:
        if self._task is not None and self._pause.handler and not self._cancelled:
            self._cancelled = True
            self._task.cancel()

    def _expire(self) -> None:
        self._expired = True
        if self._task is not None:
            self._task.cancel()

    def _meaning(self, pause: Pause, error: asyncio.CancelledError) -> BaseException:
        """Our own cancel by its cause; one that came with something the handler has awaited is the handler's affair."""
        assert pause.attempt is not None
        if self._expired and pause.attempt.timeout is not None:
            return timed_out(pause.attempt.timeout).with_traceback(error.__traceback__)
        return interrupted().with_traceback(error.__traceback__) if self._cancelled else error


class _Rest:
    """The further steps of a coroutine that has already yielded ``future``, each in its context.

    Awaited, it answers what the coroutine has returned and what it has raised, one of which is None.
    """

    __slots__ = ("_context", "_coroutine", "_future")

    def __init__(self, context: Any, coroutine: Coroutine[Any, Any, Any], future: Any) -> None:
        self._context = context
        self._coroutine = coroutine
        self._future = future

    def __await__(self) -> Generator[Any, Any, Any]:
        run, send, throw, future = self._context.run, self._coroutine.send, self._coroutine.throw, self._future
        while True:
            step, what = send, None
            try:
                what = yield future
            except GeneratorExit:  # the task itself is taken down
                run(self._coroutine.close)
                raise
            except BaseException as error:
                step, what = throw, error.with_traceback(None)  # our frames say nothing to the handler
            try:
                future = run(step, what)
            except StopIteration as stop:
                return stop.value, None
            except BaseException as error:  # a value: an exit that leaves a task would end the loop
                return None, error


async def _awaited(what: Awaitable[Any]) -> Any:
    return await what


__all__ = ["Drive"]
