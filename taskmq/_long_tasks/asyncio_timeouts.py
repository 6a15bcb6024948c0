"""Find the ``asyncio.timeout`` or ``asyncio.wait_for`` around the point at which an asyncio task is blocked.

A replay pauses their timers while a stored outcome waits for its turn, because that wait can be longer than the call.
The timers end with the attempt, so a task that is suspended inside one logs a warning (concurrency.py).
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

MAX_INSPECTED_TASKS = 32
"""The number of tasks that are searched for the timers around one call, so that a chain of tasks takes linear time."""


class _WaitForTimer:
    """The timer of a ``wait_for`` of Python 3.11, with the methods of ``asyncio.Timeout``."""

    def __init__(self, handle: asyncio.TimerHandle, waiter: asyncio.Future[None]) -> None:
        self._handle = handle
        self._waiter = waiter
        self._when = handle.when() if hasattr(handle, "when") else None  # uvloop has none for a delay of about zero
        waiter.add_done_callback(self._cancel)

    @classmethod
    def of(cls, handle: asyncio.TimerHandle, waiter: asyncio.Future[None]) -> _WaitForTimer:
        """Return the same object for every call with this waiter."""
        owners = (getattr(callback, "__self__", None) for callback in _callbacks(waiter))
        return next((owner for owner in owners if isinstance(owner, cls)), None) or cls(handle, waiter)

    def when(self) -> float | None:
        """Return the deadline, if there is one."""
        return self._when

    def reschedule(self, when: float | None) -> None:
        """Replace the deadline."""
        self._when = when
        self._handle.cancel()
        if when is not None and not self._waiter.done():
            self._handle = self._waiter.get_loop().call_at(when, self._expire)

    def _expire(self) -> None:
        if not self._waiter.done():
            self._waiter.set_result(None)

    def _cancel(self, _: object) -> None:
        self._handle.cancel()


Timer = asyncio.Timeout | _WaitForTimer


class PausedTimers:
    """Pauses each timer for as long as any call inside it waits for a stored outcome."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._pause_counts: dict[Timer, int] = {}
        self._deadlines: dict[Timer, tuple[float, float]] = {}
        """The deadline of each paused timer, and the seconds that remained until then."""

    def pause(self, timers: list[Timer]) -> None:
        """Stop these timers until ``resume`` is called with them."""
        for timer in timers:
            self._pause_counts[timer] = self._pause_counts.get(timer, 0) + 1
            if (deadline := timer.when()) is not None:
                if timer not in self._deadlines or self._deadlines[timer][0] != deadline:
                    self._deadlines[timer] = deadline, deadline - self._loop.time()
                timer.reschedule(None)
                vars(timer)["_when"] = deadline  # the handler may read when()

    def resume(self, timers: list[Timer]) -> None:
        """Restart the timers that the handler has not changed. Only an overdue one gets its remaining time again."""
        for timer in timers:
            if pause_count := self._pause_counts.pop(timer) - 1:
                self._pause_counts[timer] = pause_count
                continue
            deadline, seconds = self._deadlines.pop(timer, (None, 0.0))
            if deadline is not None and timer.when() == deadline and _can_reschedule(timer):
                now = self._loop.time()
                timer.reschedule(deadline if deadline > now else now + seconds)


def is_inside_timeout(task: asyncio.Task[Any] | None) -> bool:
    """Return whether a running asyncio timeout surrounds the ``await`` at which the task is blocked."""
    return any(timer.when() is not None for timer in timers_around(task))


def timers_around(task: asyncio.Task[Any] | None) -> list[Timer]:
    """Return the handler's timers that would cancel a blocked task, also through the tasks that await it."""
    timers: list[Timer] = []
    tasks = [] if task is None else [task]
    for blocked_task in tasks:
        own_timers, is_handler_task = _timers_of(blocked_task)
        timers += own_timers
        for awaiting_task in () if is_handler_task else _awaiting_tasks(blocked_task):
            if len(tasks) == MAX_INSPECTED_TASKS:
                break
            if awaiting_task not in tasks:
                tasks.append(awaiting_task)
    return timers


def _timers_of(task: asyncio.Task[Any]) -> tuple[list[Timer], bool]:
    """Return the handler's timers in one task, and whether it is the handler's own task."""
    timers: list[Timer] = []
    is_handler_task = False
    for frame, referents in _blocked_frames(task):
        if frame.f_globals.get("__name__", "").startswith("taskmq.worker."):
            # The task's own timeout, and those of the code that runs it, are not the handler's.
            timers, is_handler_task = [], True
            continue
        if frame.f_code is asyncio.wait_for.__code__:  # it has these variables in Python 3.11
            handle, waiter = frame.f_locals.get("timeout_handle"), frame.f_locals.get("waiter")
            if handle is not None and waiter is not None and not waiter.done():
                timers.append(_WaitForTimer.of(handle, waiter))
        for scope in referents:
            if type(scope) is asyncio.Timeout and getattr(scope, "_task", None) is task and _can_reschedule(scope):
                timers.append(scope)
    return timers, is_handler_task


def _can_reschedule(timer: Timer) -> bool:
    return isinstance(timer, _WaitForTimer) or getattr(getattr(timer, "_state", None), "name", None) == "ENTERED"


def _awaiting_tasks(future: object) -> Iterator[asyncio.Task[Any]]:
    """Yield the tasks that await a future and would cancel it. ``asyncio.wait`` and ``shield`` would not."""
    for callback in _callbacks(future):
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.Task) and getattr(owner, "_fut_waiter", None) is future:
            yield owner
        elif isinstance(owner, asyncio.TaskGroup):
            yield from _awaiting_tasks(getattr(owner, "_on_completed_fut", None))
        elif isinstance(callback, partial) and getattr(callback.func, "__name__", None) == "_release_waiter":
            yield from _awaiting_tasks(callback.args[0])  # the wait_for of Python 3.11
        elif getattr(callback, "__qualname__", None) == "gather.<locals>._done_callback":
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
            yield from _awaiting_tasks(getattr(cells.get("outer"), "cell_contents", None))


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
