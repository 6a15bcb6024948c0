"""One attempt to run a task, and its pauses: the executor makes them, pools and the event loop go on with them."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from typing import Any

import msgspec

from taskmq._handlers.context import Context
from taskmq._utils.clock import monotonic
from taskmq._utils.envelope import Envelope
from taskmq.message import Delivery
from taskmq.outcome import Outcome
from taskmq.task import Task


class Stop(Enum):
    """Why a running handler is asked to stop. ``CANCEL`` also covers a lost lease."""

    CANCEL = "cancel"
    SHUTDOWN = "shutdown"
    TIMEOUT = "timeout"


class Execution(msgspec.Struct, eq=False):
    """One run of a handler.

    ``timeout``     seconds that it may take, or None · ``ends_at`` when they are over (monotonic)
    ``overdue_at``  the same while its handler runs in a thread, where nothing can stop it
    ``told``        it was asked to stop, by an operator or because the worker stops
    ``stop``        the reason that decides its outcome if the handler stops early; None while there is none
    ``failure``     what its handler has raised, until the hooks ``failed`` have been told
    """

    task: Task[..., Any]
    delivery: Delivery
    context: Context
    args: Sequence[Any]
    kwargs: dict[str, Any]
    timeout: float | None = None
    ends_at: float = math.inf
    overdue_at: float = math.inf
    told: bool = False
    stop: Stop | None = None
    failure: BaseException | None = None
    coroutine: Any = None
    """What can cancel a handler that is awaited: its CoroutineRun or Drive."""

    @property
    def envelope(self) -> Envelope:
        """What the task was published with; that of a plain call is decoded only when somebody asks."""
        return self.context._envelope

    @property
    def must_not_begin(self) -> bool:
        """Whether it was asked to stop; a timeout that has ended meanwhile is told as such, when it is awaited."""
        return self.told or (self.context._cancelled and monotonic() < self.ends_at)


class Pause(msgspec.Struct, eq=False):
    """An attempt that goes on when something has been awaited.

    ``then``       is called with ``attempt``, what came of it, and the error that came instead, or None
    ``awaitable``  what is to be awaited; None: what the handler returns when it is called, which is to be on the loop
    ``handler``    whether it is the handler, which has a timeout and can be cancelled, and not a hook
    """

    then: Callable[[Any, Any, BaseException | None], Outcome | Pause]
    attempt: Execution | None = None
    awaitable: Awaitable[Any] | None = None
    handler: bool = True

    def begin(self) -> Awaitable[Any]:
        """What is to be awaited; on the loop, in the attempt's context."""
        if self.awaitable is not None:
            return self.awaitable
        assert self.attempt is not None
        return self.attempt.task.function(*self.attempt.args, **self.attempt.kwargs)  # type: ignore[no-any-return]

    def drop(self) -> None:
        """It will not be awaited, which a coroutine must be told."""
        close = getattr(self.awaitable, "close", None)
        if close is not None:
            close()
