"""Find out whether the asyncio tasks of a handler can still make progress without an outcome from taskmq.

A *branch* is an asyncio task that the handler or a step's function has started. It inherits their context variables,
by which it is found among the tasks of the event loop. So the loop needs no task factory, and may be shared.

A branch is *busy* unless it is in a taskmq call or only joins other branches: with ``await``, ``gather``, ``wait``,
``wait_for``, ``as_completed`` or a task group. asyncio has no public way to ask, so this module reads private
attributes. If they disappear, every branch counts as busy, which delays a suspension and cuts nothing off silently.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Container, Iterable, Iterator
from contextvars import Context
from types import BuiltinMethodType, CoroutineType, FrameType, GeneratorType
from typing import Any

from taskmq._handlers.running import current_context
from taskmq._long_tasks.journal import enclosing_steps

Task = asyncio.Task[Any]

_JOINED_VARIABLES = {"_wait": "fs", "wait_for": "fut", "_cancel_and_wait": "fut", "_wait_for_one": "todo"}
"""The functions of ``asyncio.tasks`` that wait for other futures, each with the variable that has those futures."""
_TASK_GROUP_EXITS = ("TaskGroup.__aexit__", "TaskGroup._aexit")
"""The task groups of asyncio and of anyio wait here."""
_THROTTLES = ("Semaphore.acquire", "Lock.acquire", "Queue.put", "Queue.join")


def find_branches(owner: object) -> dict[Task, object]:
    """Return the loop's tasks whose ``current()`` is ``owner``, each with the innermost step around it or None."""
    branches = {}
    for task in asyncio.all_tasks():
        context = _context_of(task)
        if context is not None and context.get(current_context) is owner:
            steps = context.get(enclosing_steps, ())
            branches[task] = steps[-1] if steps else None
    return branches


def _context_of(task: Task) -> Context | None:
    if hasattr(task, "get_context"):  # Python 3.12
        return task.get_context()  # type: ignore[no-any-return,unused-ignore]
    contexts = [referent for referent in gc.get_referents(task) if type(referent) is Context]
    return getattr(task, "_context", None) or (contexts[0] if contexts else None)  # the others belong to callbacks


def is_busy(task: Task, branches: Container[object], callers: Container[object]) -> bool:
    """Return whether a task can run, or awaits something other than ``branches``. ``callers`` are in taskmq calls."""
    awaited = getattr(task, "_fut_waiter", None)
    if awaited is None or awaited.done():
        return not task.done()
    return task not in callers and not (_is_join([awaited], branches) or _is_in_join(task, branches))


def _is_join(futures: Iterable[Any], branches: Container[object]) -> bool:
    """Return whether some of these futures are unfinished, and all of those are branches or gather only branches."""
    unfinished = [future for future in futures if not future.done()]
    return bool(unfinished) and all(
        future in branches or _is_join(getattr(future, "_children", ()), branches) for future in unfinished
    )


def _is_in_join(task: Task, branches: Container[object]) -> bool:
    for frame in reversed(list(_awaiting_frames(task))[-2:]):  # as_completed waits in a queue, one frame deeper
        code = frame.f_code
        if code.co_qualname in _TASK_GROUP_EXITS:
            return True
        if frame.f_globals.get("__name__") == "asyncio.tasks" and code.co_name in _JOINED_VARIABLES:
            variables = frame.f_locals
            joined = variables.get(_JOINED_VARIABLES[code.co_name]) or getattr(variables.get("self"), "_todo", ())
            if asyncio.isfuture(joined) or isinstance(joined, Iterable):
                return _is_join([joined] if asyncio.isfuture(joined) else joined, branches)
        if frame.f_globals.get("__name__") != "asyncio.queues":
            break
    return False


def are_throttled(tasks: list[Task]) -> bool:
    """Return whether some tasks wait for a semaphore, a lock or a queue's consumers, and the others for results."""
    stacks = [{frame.f_code.co_qualname for frame in _awaiting_frames(task)} for task in tasks]
    other_stacks = [stack for stack in stacks if stack.isdisjoint(_THROTTLES)]
    return len(other_stacks) < len(stacks) and all("Queue.get" in stack for stack in other_stacks)


def location_of(task: Task) -> str:
    """Return the file and line of the innermost ``await`` of a task outside asyncio."""
    frames = [frame for frame in _awaiting_frames(task) if not frame.f_globals["__name__"].startswith("asyncio.")]
    return f"{frames[-1].f_code.co_filename}:{frames[-1].f_lineno}" if frames else task.get_name()


def _awaiting_frames(task: Task) -> Iterator[FrameType]:
    """Yield the frames of a blocked task, outermost first."""
    awaitable: Any = task.get_coro()
    while awaitable is not None:
        frame = getattr(awaitable, "cr_frame", None) or getattr(awaitable, "gi_frame", None)
        if frame is not None:
            yield frame
        inner = getattr(awaitable, "cr_await", None) or getattr(awaitable, "gi_yieldfrom", None)
        is_driver = type(awaitable) is GeneratorType or type(awaitable).__name__ == "coroutine_wrapper"
        awaitable = inner or (_driven_coroutine(awaitable) if is_driver else None)


def _driven_coroutine(driver: object) -> object:
    """Return the coroutine that a generator resumes by itself, as the worker does (coroutine_runner.py)."""
    for referent in gc.get_referents(driver):
        candidate = referent.__self__ if type(referent) is BuiltinMethodType else referent
        if type(candidate) is CoroutineType or type(candidate).__name__ == "coroutine_wrapper":
            return candidate
    return None
