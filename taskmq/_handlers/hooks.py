"""Functions of the user that are called when something happens. A hook watches: its exceptions are logged, no more.

What a hook returns is awaited, if it can be, before the next one is called: hooks may be ``async def``. On which event
loop is a matter of who calls them: that of the worker, or one of their own.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import copy_context
from inspect import isawaitable
from typing import Any, Literal, get_args

from taskmq.errors import InvalidArgument

Event = Literal["worker_start", "worker_stop", "before_enqueue", "before_run", "after_run", "failed", "dead"]
Hook = Callable[..., Any]

_log = logging.getLogger("taskmq.hooks")


class Hooks:
    """The registered hooks, one tuple an event. Code on the hot path asks for the tuple before it builds anything."""

    __slots__ = get_args(Event)

    worker_start: tuple[Hook, ...]
    worker_stop: tuple[Hook, ...]
    before_enqueue: tuple[Hook, ...]
    before_run: tuple[Hook, ...]
    after_run: tuple[Hook, ...]
    failed: tuple[Hook, ...]
    dead: tuple[Hook, ...]

    def __init__(self) -> None:
        for event in get_args(Event):
            setattr(self, event, ())

    def add(self, event: str, hook: Hook) -> None:
        """Call ``hook`` at ``event``, after the ones added before; raises InvalidArgument for an unknown event."""
        if event not in get_args(Event):
            raise InvalidArgument(f"there is no event {event!r}; there are {', '.join(get_args(Event))}")
        setattr(self, event, (*getattr(self, event), hook))

    def fire(self, event: Event, *args: Any, run: Callable[[Rest], object] | None = None) -> None:
        """Call the hooks of an event, in order. What they raise is logged, a SystemExit too; only Ctrl-C goes on.

        ``run`` has a coroutine run to its end on an event loop; None: a new one, in a thread of its own.
        """
        rest = self.call((event, *args))
        if rest is not None:
            (run or run_alone)(rest)

    def call(self, *events: tuple[Any, ...]) -> Rest | None:
        """Call the hooks of these events, each given with its arguments, until one returns something to be awaited.

        Then the answer is the rest: a coroutine that awaits it and calls the others.
        """
        calls = iter([(event, hook, args) for event, *args in events for hook in getattr(self, event)])
        for event, hook, args in calls:
            waits = _call(event, hook, args)
            if waits is not None:
                return _rest(event, hook, waits, calls)
        return None


Rest = Coroutine[Any, Any, None]


def _call(event: str, hook: Hook, args: list[Any]) -> Awaitable[Any] | None:
    """Call a hook; what it returns if that is to be awaited."""
    try:
        made = hook(*args)
        return made if made is not None and isawaitable(made) else None
    except BaseException as error:
        _log_failure(event, hook, error)
        return None


async def _rest(event: str, hook: Hook, waits: Awaitable[Any], calls: Iterator[tuple[str, Hook, list[Any]]]) -> None:
    await _finish(event, hook, waits)
    for event, hook, args in calls:
        more = _call(event, hook, args)
        if more is not None:
            await _finish(event, hook, more)


async def _finish(event: str, hook: Hook, waits: Awaitable[Any]) -> None:
    try:
        await waits
    except BaseException as error:
        _log_failure(event, hook, error)


def _log_failure(event: str, hook: Hook, error: BaseException) -> None:
    if isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread():
        raise error
    _log.error("a hook of %s failed: %r", event, hook, exc_info=error)


def run_alone(rest: Rest) -> None:
    """Run it to its end on an event loop of its own, in a thread: the caller may be on a loop itself."""
    import asyncio  # not at the top: it would cost every import of taskmq 35 ms

    thread = threading.Thread(target=copy_context().run, args=(asyncio.run, rest), name="taskmq-hook")
    thread.start()
    thread.join()
