"""One execution in a worker's hands: what the handler sees of it, and how its end becomes a message."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import datetime
from typing import Any

import msgspec

from taskmq._handlers.control_flow import Dead, Defer, RetryLater
from taskmq._protocol.strict_json import NotStrict, check_depth, dumps, loads
from taskmq._utils.clock import monotonic
from taskmq.outcome import storable
from taskmq.policy.lease import shutdown_is_free
from taskmq.worker.failure import STOPPED, Interrupted, interrupted, timed_out, trace

MAX_RESULT = 900 * 1024
"""Bytes of a result that fit into a message of any server; what it is set to take may be less."""
MAX_NOTE = 256
MAX_TRACEBACK = 12_000

Token = tuple[str, int]


class RunPlace(msgspec.Struct, frozen=True):
    """Its place in a run of an ordered partition."""

    id: str
    pos: int
    len: int


class Dispatched(msgspec.Struct, kw_only=True):
    """A task as it was dispatched."""

    task_id: str
    epoch: int
    queue_id: str
    queue: str
    handler: str
    attempt: int
    max_attempts: int
    handler_version: str = "v1"
    payload_version: str = "v1"
    payload: Any = None
    priority: int = 0
    available_at: datetime | None = None
    deadline: datetime | None = None
    timeout_ms: int | None = None
    partition: str | None = None
    run: RunPlace | None = None
    resource_key: str | None = None
    traceparent: str | None = None
    schedule_id: str | None = None
    nominal_at: datetime | None = None
    reserve_ms: int = 10_000


class Execution:
    """What a handler gets. ``cancelled`` and ``lease_lost`` become true while it runs; look at them now and then.

    A handler that reads either as True and then returns has not succeeded, and its return value is discarded.
    """

    def __init__(self, task: Dispatched, say: Callable[[dict[str, Any]], object]) -> None:
        self.task = task
        self._lost = False
        self._stop_seen = False
        self._cancelled = threading.Event()
        self._say = say
        self._progressed = 0.0
        self._news: dict[str, Any] | None = None
        """What was said of its progress and has not been sent."""
        self.until = float("inf")
        """Monotonic time at which the lease is over, if nothing renews it."""
        self.ends = float("inf")
        """Monotonic time at which its timeout ends the attempt, whatever the lease."""

    @property
    def payload(self) -> Any:
        """The task's payload."""
        return self.task.payload

    @property
    def cancelled(self) -> bool:
        """Whether it should stop: somebody asked for it, its time is over, or its lease is."""
        return self._note_stop(self._cancelled.is_set() or self.expired)

    @property
    def lease_lost(self) -> bool:
        """Whether somebody else may be running it by now: what it does to the world may be done twice."""
        return self._note_stop(self.expired)

    @property
    def expired(self) -> bool:
        """Return ``lease_lost`` for the worker's own use, without affecting the outcome."""
        return self._lost or monotonic() > min(self.until, self.ends)

    def _note_stop(self, stop: bool) -> bool:
        self._stop_seen = self._stop_seen or stop
        return stop

    def raise_if_stopped_early(self) -> None:
        """Raise the error of an attempt whose handler returned after reading that it should stop."""
        if not self._stop_seen:
            return
        if self.task.timeout_ms is not None and monotonic() > self.ends:
            raise timed_out(self.task.timeout_ms / 1000, "the handler stopped early")
        raise interrupted()

    def cancel(self, *, lost: bool = False) -> None:
        """Tell the handler to stop."""
        self._lost = self._lost or lost
        self._cancelled.set()

    def progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        """Say how far it is; at most one message a second leaves, and the last word when the handler has ended."""
        news = {"type": "progress", "task_id": self.task.task_id, "epoch": self.task.epoch, "done": done}
        self._news = news | _given(total=total, note=None if note is None else note[:MAX_NOTE])
        now = monotonic()
        if now - self._progressed >= 1.0:
            self._progressed = now
            self.say_rest()

    def say_rest(self) -> None:
        """Send what was said of its progress last, if that has not left yet."""
        news, self._news = self._news, None
        if news is not None:
            self._say(news)


def finish(task: Dispatched, run: Callable[[], Any]) -> dict[str, Any]:
    """Run a handler and put its end, whatever it is, into a ``finish`` message that a server can read.

    A thread that died here, or a message that is refused unread, would leave the task running for ever.
    """
    message: dict[str, Any] = {"type": "finish", "task_id": task.task_id, "epoch": task.epoch}
    try:
        returned = run()
        if returned is None:
            return message | {"outcome": "success"}
        data = dumps(returned)
    except RetryLater as signal:
        return message | {"outcome": "retry", **_delay(signal)}
    except Defer as signal:
        return message | {"outcome": "defer", **_delay(signal)}
    except Dead as signal:
        return message | {"outcome": "dead", "reason": storable(signal.reason).encode()[:256].decode("utf-8", "ignore")}
    except BaseException as error:  # also sys.exit(): it ends the handler, not the worker
        return message | {"outcome": "retry", "error": _failure(error)}
    try:
        result = _readable(data)
    except NotStrict as error:
        return message | unkept(str(error))
    return message | {"outcome": "success", "result": result}


def finish_at_shutdown(task: Dispatched) -> dict[str, Any]:
    """Return the ``finish`` message for a task that is still running when its worker stops."""
    message = {"type": "finish", "task_id": task.task_id, "epoch": task.epoch}
    if shutdown_is_free(attempt=task.attempt, max_attempts=task.max_attempts, epoch=task.epoch):
        return message | {"outcome": "defer", "delay_ms": 0}
    return message | {"outcome": "retry", "delay_ms": 0, "error": _failure(Interrupted(STOPPED))}


def unkept(why: str) -> dict[str, Any]:
    """The end of an execution whose result the server does not take: running it again would not change that."""
    return {"outcome": "dead", "error": {"type": "InvalidResult", "message": why, "traceback": ""}}


def _readable(data: bytes) -> Any:
    """The result as a server reads it; raises NotStrict where it would not."""
    if len(data) > MAX_RESULT:
        raise NotStrict(f"the result has {len(data)} bytes, more than {MAX_RESULT}")
    result = loads(data)
    check_depth(result, "result")
    return result


def _failure(error: BaseException) -> dict[str, str]:
    try:
        text = str(error)
    except Exception:
        text = "an error without words: its __str__ raises"
    return {"type": type(error).__name__, "message": storable(text[:4000]), "traceback": trace(error, MAX_TRACEBACK)}


def _delay(signal: RetryLater | Defer) -> dict[str, Any]:
    blocks = {"block_partition": True} if getattr(signal, "partition", False) else {}
    return {"delay_ms": signal.delay // 1000, **blocks}


def _given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


__all__ = ["Dead", "Defer", "Dispatched", "Execution", "RetryLater", "finish", "finish_at_shutdown", "unkept"]
