"""Raise an exception inside a handler when its ``soft_timeout`` has passed.

A function is interrupted by a timer signal, which reaches only the main thread and so needs the ``processes`` pool. A
coroutine is interrupted at its current ``await``, in every pool.
"""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any

from taskmq._utils import system


def problem_with(pool: str) -> str | None:
    """Return an error message if this pool cannot interrupt a function, and otherwise None."""
    if pool != "processes":
        return f"pool {pool} cannot interrupt a function: use pool processes, or make the handler an async def"
    return None if system.TIMER_SIGNALS.available else system.TIMER_SIGNALS.message


def _message(seconds: float) -> str:
    return f"the attempt took longer than its soft_timeout of {seconds:g} s"


def call_within(seconds: float, error: type[Exception], function: Callable[[], Any]) -> Any:
    """Call a function on the main thread, and raise ``error`` inside it after ``seconds``."""

    def interrupt() -> None:
        raise error(_message(seconds))

    with system.timer_signal(seconds, interrupt):
        return function()


async def await_within(seconds: float, error: type[Exception], start: Callable[[], Awaitable[Any]]) -> Any:
    """Await ``start()``, and raise ``error`` at the ``await`` where it waits after ``seconds``."""
    import asyncio  # imported lazily: asyncio takes 35 ms

    task = asyncio.current_task()
    assert task is not None
    pending: list[BaseException] = []

    def interrupt() -> None:
        # Locks, queues and task groups clean up only after a CancelledError, so the exception must also be one.
        pending.append(type(error.__name__, (error, asyncio.CancelledError), {})(_message(seconds)))
        task.cancel()

    def replacement() -> BaseException | None:
        """Return the exception to raise instead of the cancellation, unless the worker has also cancelled the task."""
        if not pending:
            return None
        exception = pending.pop()
        return None if task.uncancel() else exception

    timer = asyncio.get_running_loop().call_later(seconds, interrupt)
    try:
        return await _forward(start().__await__(), replacement)
    except error as raised:
        if isinstance(raised, asyncio.CancelledError):
            raise error(*raised.args).with_traceback(raised.__traceback__) from None
        raise
    finally:
        timer.cancel()


@types.coroutine
def _forward(
    steps: Generator[Any, Any, Any], replacement: Callable[[], BaseException | None]
) -> Generator[Any, Any, Any]:
    """Run an awaitable step by step. Resume it with the exception that ``replacement`` returns, if there is one."""
    thrown: BaseException | None = None
    while True:
        try:
            future = steps.send(None) if thrown is None else steps.throw(thrown)
        except StopIteration as stop:
            return stop.value
        thrown = None
        try:
            yield future
        except GeneratorExit:
            steps.close()
            raise
        except BaseException as error:
            thrown = error
        thrown = replacement() or thrown
