"""What a handler can know about its own task: ``current()`` inside a handler."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Protocol

from taskmq._utils.durations import as_datetime
from taskmq._utils.envelope import Envelope, decode
from taskmq.errors import InvalidArgument, TaskMQError
from taskmq.message import Delivery
from taskmq.state import Progress

if TYPE_CHECKING:
    # A LoggerAdapter can be subscripted for type checkers only.
    _Adapter = logging.LoggerAdapter[logging.Logger]

_log = logging.getLogger("taskmq.task")

Report = Callable[[Delivery, Progress], None]
"""Where a handler's progress goes."""


class Host(Protocol):
    """The worker that runs a handler, as far as the handler's own calls concern it."""

    worker: str

    def may_block(self, call: str, instead: str) -> None:
        """Raise TaskMQError where a call that blocks would stop other handlers."""
        ...

    def waits_for(self, context: Context, queue: str) -> None:
        """Notice that the handler is about to wait for a task of this queue."""
        ...


MAX_NOTE = 256
"""Characters of a note."""


class Context:
    """The running task, as its handler sees it."""

    # Made for every task, so it copies nothing: the properties read the delivery and the envelope.
    __slots__ = ("_cancel_seen", "_cancelled", "_delivery", "_host", "_log", "_opened", "_report")

    def __init__(
        self, delivery: Delivery, envelope: Envelope | None, report: Report | None = None, host: Host | None = None
    ) -> None:
        self._delivery = delivery
        self._opened = envelope
        self._log: _Adapter | None = None
        self._report = report
        self._host = host
        self._cancelled = self._cancel_seen = False

    @property
    def cancelled(self) -> bool:
        """Return whether the handler should stop: after a cancel, a timeout, or the grace period of a shutdown.

        A handler that reads True and then returns has not succeeded: the attempt counts as cancelled, timed out or
        interrupted, and the return value is discarded. Check this in long loops: threads cannot be stopped.
        The pool ``processes`` kills the handler 0.2 seconds after setting it.
        """
        if self._cancelled:
            self._cancel_seen = True
            return True
        return False

    @cancelled.setter
    def cancelled(self, value: bool) -> None:
        self._cancelled = value

    @property
    def _envelope(self) -> Envelope:
        if self._opened is None:
            self._opened = decode(self._delivery.body)
        return self._opened

    @property
    def task_id(self) -> str:
        """The task's id, the same in every attempt."""
        return self._delivery.id

    @property
    def attempt(self) -> int:
        """Which execution this is; the first is 1."""
        return self._delivery.attempt

    @property
    def epoch(self) -> int:
        """The fencing token: greater at every claim. Give it to other systems to refuse writes of a stale run."""
        return self._delivery.epoch

    @property
    def priority(self) -> int:
        """0 to 9, larger is more urgent."""
        return self._delivery.priority

    @property
    def queue(self) -> str:
        """The name of the queue it came from."""
        return self._delivery.queue

    @property
    def handler(self) -> str:
        """The handler's name."""
        return self._delivery.handler

    @property
    def partition(self) -> str | None:
        """The partition's code; an ordered one starts with ``!``."""
        return self._delivery.partition

    @property
    def deadline(self) -> datetime | None:
        """When it must be finished, by the store's clock, as an aware UTC datetime."""
        return _utc(self._delivery.deadline_at)

    @property
    def lease_until(self) -> datetime | None:
        """When the lease ends unless the worker renews it, by the store's clock, as an aware UTC datetime."""
        return _utc(self._delivery.lease_until)

    @property
    def waited_us(self) -> int:
        """Microseconds from its publish until it was claimed, by the store's clock."""
        return self._delivery.lease_until - self._delivery.lease - self._delivery.created_at

    def tell_trace(self, trace_id: str, span_id: str) -> None:
        """Have log records name this span, instead of the one that published the task."""
        fields = self.log.extra
        if isinstance(fields, dict):
            fields.update(trace_id=trace_id, span_id=span_id)

    @property
    def headers(self) -> dict[str, str]:
        """The headers it was published with."""
        return self._envelope.headers

    @property
    def tags(self) -> Sequence[str]:
        """The tags it was published with."""
        return self._envelope.tags

    @property
    def tick(self) -> datetime | None:
        """The time that the task of a schedule stands for, in the schedule's time zone; None: it is of no schedule."""
        tick = self._envelope.tick
        return None if tick is None else as_datetime(tick.at, tick.zone)

    def progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        """Say how far the task is: ``done`` of ``total`` (None: unknown), with a note of up to 256 characters.

        Cheap enough for every turn of a loop: only the latest word is kept. About once a second, and when the handler
        ends, it goes to the store, where ``task show`` and the handle's ``info`` find it.

        Raises InvalidArgument for numbers that are negative, not finite or no numbers, and for a note that is longer
        or has no UTF-8 form.
        """
        said = Progress(_amount("done", done), None if total is None else _amount("total", total), _note(note))
        if self._report is not None:
            self._report(self._delivery, said)

    @property
    def log(self) -> _Adapter:
        """A logger whose records carry ``task_id``, ``handler``, ``queue``, ``attempt`` and what ``extra=`` has.

        Inside a handler all records carry them. This one is for threads that a handler starts itself.
        """
        if self._log is None:
            trace = self.headers.get("traceparent", "").split("-")  # version, trace, span, flags
            fields: dict[str, Any] = {
                "task_id": self.task_id,
                "handler": self.handler,
                "queue": self.queue,
                "partition": self.partition,
                "priority": self.priority,
                "attempt": self.attempt,
                "worker": None if self._host is None else self._host.worker,
                "trace_id": trace[1] if len(trace) == 4 else None,
                "span_id": trace[2] if len(trace) == 4 else None,
            }
            self._log = _TaskLog(_log, fields)
        return self._log


class _TaskLog(logging.LoggerAdapter):  # type: ignore[type-arg]  # it cannot be subscripted when it runs
    def process(self, msg: Any, kwargs: Any) -> tuple[Any, Any]:
        return msg, {**kwargs, "extra": {**(self.extra or {}), **(kwargs.get("extra") or {})}}


_current: ContextVar[Context] = ContextVar("taskmq.context")

killed_after: ContextVar[float | None] = ContextVar("taskmq.killed_after", default=None)
"""Seconds that an attempt had run when its child process died. Set for the hooks that the worker calls in its place."""


def current() -> Context:
    """The context of the task that runs here.

    It follows the handler into coroutines and ``asyncio.to_thread``, not into threads that the handler starts itself.
    Raises TaskMQError outside a handler.
    """
    try:
        return _current.get()
    except LookupError:
        raise TaskMQError(
            "current() has an answer only inside a handler that a worker runs; a plain call of the function has no "
            "task. In a thread of your own, pass the context to it"
        ) from None


def task_fields() -> Mapping[str, object]:
    """What log records carry of the task that runs here; nothing outside a handler."""
    context = _current.get(None)
    return {} if context is None else context.log.extra or {}


def about_to_block(call: str, instead: str) -> None:
    """Raise TaskMQError in a coroutine that a worker runs: ``call`` would stop its event loop; ``instead`` says how."""
    context = _current.get(None)
    if context is not None and context._host is not None:
        context._host.may_block(call, instead)


def about_to_wait(queue: str) -> None:
    """Tell the worker, if one runs the caller, that it waits for a task of this queue."""
    context = _current.get(None)
    if context is not None and context._host is not None:
        context._host.waits_for(context, queue)


enter = _current.set
"""Make a context the current one, in a ``contextvars`` context that was made for it."""


def _amount(name: str, value: float) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value) or value < 0:
        raise InvalidArgument(f"{name} {value!r} of a progress is not a finite number from 0 upwards")
    return float(value)


def _note(note: str | None) -> str | None:
    if note is None:
        return None
    if not isinstance(note, str) or len(note) > MAX_NOTE:
        what = f"{len(note):,} characters long" if isinstance(note, str) else repr(note)
        raise InvalidArgument(f"the note of a progress is text of at most {MAX_NOTE} characters, not {what}")
    try:
        return note.encode().decode()  # a plain str, whatever subclass it came as
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"the note of a progress {note!a} has no UTF-8 form: {error.reason}") from None


def _utc(us: int | None) -> datetime | None:
    return None if us is None else datetime.fromtimestamp(us / 1e6, tz=UTC)
