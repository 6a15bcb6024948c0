"""A published task in its publisher's hands: look at it, wait for its result, cancel it."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Generic, NoReturn, Protocol, TypeVar, cast
from uuid import UUID

from taskmq._async import StoreUser, beside, twin, twin_of_iterator, under_async_to_sync
from taskmq._handlers.context import about_to_block, about_to_wait
from taskmq._utils.durations import TEN_YEARS, Duration, seconds
from taskmq._utils.validation import check_id
from taskmq._workflows.runtime import cancel_steps, filled, steps_of
from taskmq.errors import OutcomeUnknown, ResultTimeout, TaskFailed, TaskNotFound, TransportUnavailable
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import AsyncWatch, Store
from taskmq.transport.reconnect import RESTART

R = TypeVar("R")
log = logging.getLogger("taskmq")

FIRST_PAUSE = 0.010
LONGEST_PAUSE = 0.250
_GROWTH = 1.5
_BLOCKING = ("result()", "write await handle.aresult()")
WATCH = 5.0
"""Most seconds in one watch: a driver that blocks in C sees an interrupt at its end, if not earlier."""


class Handle(StoreUser, Generic[R]):
    """One published task.

    ``id``         32 lower-case hex digits
    ``duplicate``  the idempotency key had been published before: this is that first task

    Every method may raise TaskNotFound (the record's retention is over) and TransportError. Each has a twin for
    coroutines: ``await handle.ainfo()``.
    """

    __slots__ = ("_queue", "_typed", "duplicate", "id")

    def __init__(
        self,
        store: Store | Callable[[], Store],
        task_id: str,
        queue: str | None,
        duplicate: bool,
        typed: Callable[[TaskInfo], Any] | None = None,
        decode: Callable[[Any], Any] | None = None,
    ) -> None:
        """Convert the result with ``typed``, which takes the TaskInfo, or ``decode``, which takes the JSON value."""
        StoreUser.__init__(self, store)  # super() would take as long as all the rest
        self._typed = typed if decode is None else _of_result(decode)
        self._queue = queue
        self.id = task_id
        self.duplicate = duplicate

    def __repr__(self) -> str:
        return f"<Handle of task {self.id}{f' in queue {self._queue}' if self._queue else ''}>"

    @property
    def queue(self) -> str:
        """Where it was published; a handle that was made of an id asks the store."""
        if self._queue is None:
            self._queue = self.info().queue
        return self._queue

    @queue.setter
    def queue(self, name: str) -> None:
        self._queue = name

    def info(self) -> TaskInfo:
        """The task as it stands now."""
        return find_task(self._store, self.id)

    def _known(self) -> TaskInfo | None:
        """The same; None while it waits in a store that shows no waiting task."""
        store = self._store
        if store.capabilities.waiting:
            return self.info()
        info = store.get([self.id])[0]
        if info is None and not store.watch(self.id, 0.0):
            return None
        return self.info() if info is None else filled(store, info)

    def state(self) -> TaskState:
        """Where the task is in its life now."""
        return self.info().state

    def cancel(self) -> TaskState:
        """Cancel the task: at once if it waits; if it runs, its handler is asked to stop. Returns its state now.

        Of a workflow all steps are cancelled that have not ended.
        """
        state = self._store.cancel([self.id])[0]
        if state is None:
            _not_found(self.id)
        cancel_steps(self._store, [self.id])
        return state

    def retry(self) -> bool:
        """Queue the task again if it has FAILED, with a new budget; False if it has not.

        Of a workflow the steps that failed are queued again, and what waited for them goes on.
        """
        return self._store.replay([self.id])[0]

    def steps(self) -> Iterator[TaskInfo]:
        """The steps of the workflow that was started, or that its handler returned, in order; none of a plain task."""
        return steps_of(self._store, self.info())

    def result(self, timeout: Duration | None = None) -> R:
        """Wait until the task has ended and return what its handler returned; the store wakes it, where it can.

        ``timeout``: seconds, ``"5m"`` or timedelta; None waits as long as it takes. The result has the type of the
        handler's return annotation if this app knows the handler, else it is plain JSON data.

        Raises TaskFailed if the task ended FAILED, CANCELLED or EXPIRED, and ResultTimeout if the time is over; then
        the task goes on. In an ``async def`` handler it would stop the worker's event loop: there it raises TaskMQError
        instead of waiting; write ``await handle.aresult()``.

        It waits through a restart of the store, and raises its TransportError ten seconds after the first one.
        """
        end = _end(timeout)
        outage, pauses = _Outage(self.id, end), _pauses(end)
        while True:
            with outage:
                while (info := self._known()) is None or not info.state.terminal:
                    left = end - time.monotonic()
                    if left <= 0:
                        raise self._timed_out(timeout)
                    about_to_block(*_BLOCKING)
                    about_to_wait(info.queue if info else self._queue or "")
                    self._store.watch(self.id, min(left, WATCH))  # it may be woken early, so look again
                    outage.over()
                return self._result(info)
            about_to_block(*_BLOCKING)
            time.sleep(next(pauses, 0.0))

    async def aresult(self, timeout: Duration | None = None) -> R:  # noqa: ASYNC109  # the twin of result(timeout)
        """``result`` for coroutines; between its looks, every 10 ms at first and 250 ms later, it holds no thread.

        It looks rather than watches, because a watch blocks a thread: a thousand waiting coroutines would need a
        thousand of them.
        """
        import asyncio  # not at the top: it would cost every import of taskmq 35 ms

        caller_waits = under_async_to_sync()

        def poll(_: object) -> TaskInfo | None:
            info = self._known()
            if caller_waits and info is not None and not info.state.terminal:
                self._store.watch(self.id, 0.0)  # raises if the task cannot run before the caller's transaction commits
            return info

        end = _end(timeout)
        outage, pauses = _Outage(self.id, end), _pauses(end)
        while True:
            with outage:
                while (info := await beside(poll, None)) is None or not info.state.terminal:
                    pause = next(pauses, None)
                    if pause is None:
                        raise self._timed_out(timeout)
                    about_to_wait(info.queue if info else self._queue or "")
                    store = self._store
                    await (store.awatch(self.id, pause) if isinstance(store, AsyncWatch) else asyncio.sleep(pause))
                    outage.over()
                return self._result(info)
            await asyncio.sleep(next(pauses, 0.0))

    def _timed_out(self, timeout: Duration | None) -> ResultTimeout:
        waited = timeout if isinstance(timeout, str) else f"{timeout} s"
        return ResultTimeout(f"task {self.id} has not ended within {waited}; it goes on")

    def _result(self, info: TaskInfo) -> R:
        if info.state is not TaskState.SUCCEEDED:
            why = ": ".join(text for text in (info.reason, info.error) if text)
            raise TaskFailed(
                f"task {info.id} ({info.handler}) ended {info.state}" + (f": {why}" if why else ""),
                task_id=info.id,
                state=info.state,
                reason=info.reason,
                error=info.error,
            )
        return cast(R, info.result if info.result is None or self._typed is None else self._typed(info))

    ainfo = twin(info)
    astate = twin(state)
    acancel = twin(cancel)
    aretry = twin(retry)
    asteps = twin_of_iterator(steps)


class _Outage:
    """Swallows the errors of a store that is away, for as long as a restart may take; the first one is logged."""

    def __init__(self, task_id: str, end: float) -> None:
        self._task_id = task_id
        self._end = end
        self._since: float | None = None

    def over(self) -> None:
        """The store has answered."""
        self._since = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        now = time.monotonic()
        if not isinstance(error, TransportUnavailable | OutcomeUnknown) or now >= self._end:
            return False
        if self._since is None:
            self._since = now
            log.warning("still waiting for task %s while its store is away: %s", self._task_id, error)
        return now < self._since + RESTART


class Decoding(Protocol):
    """A handler, as far as its results concern a handle."""

    def decode_result(self, value: Any) -> Any:
        """A stored result in the type of the handler's return annotation."""
        ...


def typed_by(handlers: Mapping[str, Decoding]) -> Callable[[TaskInfo], Any]:
    """What gives a task's result the type that its handler is annotated with, if it is one of these."""

    def typed(info: TaskInfo) -> Any:
        handler = handlers.get(info.handler)
        return info.result if handler is None else handler.decode_result(info.result)

    return typed


def _of_result(decode: Callable[[Any], Any]) -> Callable[[TaskInfo], Any]:
    return lambda info: decode(info.result)


def find_task(store: Store, task_id: str | UUID) -> TaskInfo:
    """The task of this id; raises TaskNotFound, InvalidArgument for what is no id."""
    task_id = check_id(task_id)
    info = store.get([task_id])[0]
    if info is None:
        _not_found(task_id)
    return filled(store, info)


def _not_found(task_id: str) -> NoReturn:
    raise TaskNotFound(f"there is no task {task_id}: it was never published, or the retention of its record is over")


def _end(timeout: Duration | None) -> float:
    """When the waiting ends, by the monotonic clock; raises InvalidArgument for what is no duration."""
    return math.inf if timeout is None else time.monotonic() + seconds("timeout", timeout, 0.0, TEN_YEARS)


def _pauses(end: float) -> Iterator[float]:
    """Seconds to wait before each further look, growing; it ends when the time is over."""
    pause = FIRST_PAUSE
    while (left := end - time.monotonic()) > 0:
        yield min(pause, left)
        pause = min(pause * _GROWTH, LONGEST_PAUSE)
