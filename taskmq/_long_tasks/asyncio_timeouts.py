"""Find the ``asyncio.timeout`` or ``asyncio.wait_for`` around the point at which an asyncio task is blocked.

Their timers end with the attempt, so a task that is suspended inside one logs a warning (concurrency.py).
asyncio has no public way to ask for them, and uvloop hides its timers, so this module inspects the task's coroutines.
If the private attributes that it reads disappear, it finds no timeout.
"""

from __future__ import annotations

import asyncio
import gc
from collections import deque
from collections.abc import Iterator
from functools import partial
from types import BuiltinMethodType, CoroutineType, FrameType, GeneratorType, MethodType
from typing import Any


def is_inside_timeout(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a running asyncio timeout surrounds the ``await`` at which the task is blocked."""
    if task is None:
        return False
    has_timeout = any(map(is_inside_timeout, _wait_for_callers(task)))
    for frame, referents in _blocked_frames(task):
        if frame.f_globals.get("__name__", "").startswith("taskmq.worker."):
            has_timeout = False  # the task's own timeout, and those of the code that runs it, are not the handler's
            continue
        if frame.f_code is asyncio.wait_for.__code__ and "timeout_handle" in frame.f_locals:  # Python 3.11
            has_timeout = True
        for scope in referents:
            is_running = type(scope) is asyncio.Timeout and getattr(scope, "_timeout_handler", None) is not None
            if is_running and getattr(scope, "_task", None) is task:
                has_timeout = True
    return has_timeout


def _wait_for_callers(task: asyncio.Task[Any]) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks that await this one with the ``wait_for`` of Python 3.11, which runs it as a separate task."""
    for callback in _callbacks(task):
        if isinstance(callback, partial) and getattr(callback.func, "__name__", None) == "_release_waiter":
            for wakeup in _callbacks(callback.args[0]):
                if isinstance(caller := getattr(wakeup, "__self__", None), asyncio.Task):
                    yield caller


def _callbacks(future: object) -> list[Any]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _blocked_frames(task: asyncio.Task[Any]) -> Iterator[tuple[FrameType, list[Any]]]:
    """Yield the frames of a task, outermost first, each with the objects in its variables and on its stack.

    ``cr_await`` is not enough, because a worker may drive the handler's coroutine itself (coroutine_runner.py).
    """
    unvisited: deque[Any] = deque([task.get_coro()])
    visited: set[int] = set()
    while unvisited:
        coroutine = unvisited.popleft()
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is not None and id(coroutine) not in visited:
            visited.add(id(coroutine))
            # "async with" keeps a bound __aexit__, and the worker keeps the bound send of the handler's coroutine.
            referents = [
                referent.__self__ if type(referent) in (MethodType, BuiltinMethodType) else referent
                for referent in gc.get_referents(coroutine)
            ]
            yield frame, referents
            unvisited += [referent for referent in referents if type(referent) in (CoroutineType, GeneratorType)]
