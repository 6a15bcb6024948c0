"""The worker's part of long tasks: end an attempt that has used its journal, and enqueue its children.

A *long task* stores values, such as the results of its *steps* (checkpoints), through a *journal*
(``_long_tasks/journal.py``). It *suspends* itself to wait in the store without a worker slot, and its handler later
runs again from the top. Its *children* are the tasks that it has spawned.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from taskmq._handlers import control_flow
from taskmq._handlers.control_flow import Stopped, Suspended
from taskmq._handlers.inheritance import has_own_priority
from taskmq._long_tasks.children import Children
from taskmq._long_tasks.entries import LAST_PROGRESS, Entry
from taskmq._long_tasks.journal import HAND_BACK, Journal, Pending, renewal_in
from taskmq._long_tasks.runtime import Runtime, in_own_thread
from taskmq._utils.clock import monotonic
from taskmq.errors import LeaseLost, TaskMQError
from taskmq.handle import Handle, typed_by
from taskmq.message import Delivery, Message, MessageWithPriority
from taskmq.outcome import Ack, Defer, Outcome, Suspend
from taskmq.policy.checkpoints import COMPLETED, IS_REJECTED, REJECTED, RENEWED, SUSPENDED
from taskmq.task import Task
from taskmq.transport.checkpoints import stored_values
from taskmq.worker.core.attempt import Execution, Pause, Steps
from taskmq.worker.core.failure import after_shutdown

T = TypeVar("T")
log = logging.getLogger("taskmq.worker")

STEP_POLL_INTERVAL = 0.005
"""Seconds between checks whether the steps of an attempt that has ended have finished."""


class AppSpawner:
    """Enqueues the children of an app's tasks. ``default_priority`` is that of a handler that sets none."""

    def __init__(
        self,
        runtime: Runtime,
        enqueue: Callable[[Message], str],
        handlers: Mapping[str, Task[..., Any]],
        default_priority: int = 0,
    ) -> None:
        self.enqueue = enqueue
        self.handle: Callable[[str, str], Handle[Any]] = lambda task_id, queue: Handle(
            runtime.store, task_id, queue, False, typed_by(handlers, runtime.keyring, defaults=runtime.defaults)
        )
        self._handlers = handlers
        self._default_priority = default_priority

    def sets_priority(self, message: Message) -> bool:
        """Return whether the message's handler or call has chosen its priority."""
        handler = self._handlers.get(message.handler)
        return has_own_priority(
            message.priority,
            self._default_priority,
            in_call=isinstance(message, MessageWithPriority),
            in_handler=handler is not None and "priority" in handler._task_options,
        )


def is_on_loop() -> bool:
    """Return whether this thread runs an event loop, which a store call would block."""
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None


def call_store(call: Callable[[], T]) -> Steps[T]:
    """Make a blocking call, in a thread if this is an event loop."""
    if not is_on_loop():
        return call()
    result: T
    result, error = yield Pause(in_own_thread(call))
    if error is not None:
        raise error
    return result


# ── the end of an attempt ──


class Ending(NamedTuple):
    """How an attempt has ended. Without an ``outcome``, the handler's result or ``error`` decides."""

    outcome: Outcome | None
    error: BaseException | None


def end_attempt(attempt: Execution, journal: Journal, result: Any, error: BaseException | None) -> Steps[Ending]:
    """Wait for the steps of a long task, store its last values, and find out whether it has suspended itself."""
    journal.ending = True
    if not _needs_loop(attempt, journal):
        return close(attempt, journal, result, error, grace=journal.runtime.grace)
    ending: Ending
    ending, failure = yield Pause(aclose(attempt, journal, result, error))
    if failure is not None:
        raise failure
    return ending


def _needs_loop(attempt: Execution, journal: Journal) -> bool:
    """Return whether the attempt must end with ``aclose``, to await its steps or to keep the loop responsive."""
    coordinator = attempt.context._coordinator
    if coordinator is not None and attempt.context._handler_task is not None and coordinator.is_active:
        return True
    return is_on_loop() and journal.may_write_at_end


async def aclose(attempt: Execution, journal: Journal, result: Any, error: BaseException | None) -> Ending:
    """Wait for the running steps of a coroutine, then ``close`` its attempt in a thread."""
    import asyncio  # imported lazily: it takes 35 ms

    if (coordinator := attempt.context._coordinator) is not None:
        coordinator.cancel_waits()
        end = monotonic() + journal.runtime.grace
        while journal.running and monotonic() < end:
            if attempt.stop_requested or monotonic() >= attempt.ends_at:
                coordinator.interrupt_steps()
            await asyncio.sleep(STEP_POLL_INTERVAL)
        coordinator.interrupt_steps()
    return await in_own_thread(partial(close, attempt, journal, result, error, grace=0.0))


def close(attempt: Execution, journal: Journal, result: Any, error: BaseException | None, *, grace: float) -> Ending:
    """Wait for the running steps for up to ``grace`` seconds, store the last values, and decide the outcome."""
    end = monotonic() + grace
    while journal.running and monotonic() < end:
        time.sleep(STEP_POLL_INTERVAL)
    task = attempt.delivery.id, attempt.delivery.handler
    is_suspended = bool(journal.suspension) and journal.fatal is None and (error is None or _is_suspension(error))
    try:
        _store_last_values(attempt, journal, error, is_suspended=is_suspended)
    except TaskMQError as failure:
        log.warning("task %s (%s): its last values could not be stored: %s", *task, failure)
    finally:
        journal.closed = True
    try:
        completed = journal.committed_result(failed=error is not None)
    except TaskMQError as failure:
        log.warning("task %s (%s) is handed back, and succeeds if its transaction has committed: %s", *task, failure)
        return Ending(Defer(0), None)
    if completed is not None:
        if error is not None and not isinstance(error, Suspended | Stopped | LeaseLost):
            log.warning("task %s (%s) raised after its transaction completed it", *task, exc_info=error)
        elif result is not None:
            log.info("task %s (%s) was completed by its transaction, so its return value is ignored", *task)
        return Ending(_completion(completed), None)
    if journal.lost and error is not None:
        log.warning("task %s (%s) stopped because this worker no longer holds it", *task)
        return Ending(Defer(0), None)  # the store rejects any outcome, and this one calls no failure hooks
    if journal.outage is not None and not is_suspended:
        error = journal.outage
    if is_suspended:
        if error is None:
            log.warning("task %s (%s) caught the exception that suspends it; it is suspended anyway", *task)
        return Ending(_suspension(journal.suspension), None)
    if error is not None and attempt.stop is not None and all(isinstance(leaf, Stopped) for leaf in _leaves(error)):
        error = None
    return Ending(None, journal.fatal or error)


def _store_last_values(
    attempt: Execution, journal: Journal, error: BaseException | None, *, is_suspended: bool
) -> None:
    if journal.lost:
        return
    if error is None or not journal.runtime.assumes_commit():
        journal.settle_transactions()
    if is_suspended:
        journal.stream.seal()
        if (progress := attempt.context._progress) is not None:
            journal.defer(LAST_PROGRESS, Entry(msgspec.Raw(msgspec.json.encode(progress))))
    elif error is not None:
        journal.failures.forget_causes_of(error)
        for name, rejection in journal.rejections.items():
            if any(leaf is rejection for leaf in _leaves(error)):
                journal.write({REJECTED + name: IS_REJECTED})
    journal.settle_cursors(failed=not (error is None or is_suspended or isinstance(error, control_flow.Defer)))
    if journal.has_unsaved:
        journal.write({})


def _suspension(waits: list[Pending]) -> Defer:
    """Return the outcome that makes the task wait for any key of these waits, for at most their shortest delay."""
    if HAND_BACK in waits:
        return Defer(0)
    keys = dict.fromkeys(key for wait in waits for key in wait.keys)
    return Suspend(min(wait.delay for wait in waits), key="\n".join(keys))


def _completion(result: str) -> Ack:
    return Ack(None if result == "null" else result.encode())


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):  # from an asyncio.TaskGroup
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def _is_suspension(error: BaseException) -> bool:
    cancelled = getattr(sys.modules.get("asyncio"), "CancelledError", Suspended)
    return all(isinstance(leaf, (Suspended, cancelled)) for leaf in _leaves(error))


# ── attempts whose journal is out of reach ──


def _read_value(runtime: Runtime, delivery: Delivery, key: str) -> dict[str, str]:
    with suppress(TaskMQError):
        return stored_values(runtime.store(), [delivery.id], key)[0]
    return {}


def committed_completion(runtime: Runtime, delivery: Delivery) -> Ack | None:
    """Return the success that an attempt committed with ``complete`` before it was killed or abandoned."""
    result = _read_value(runtime, delivery, COMPLETED).get(COMPLETED)
    return None if result is None else _completion(result)


def with_renewed_budget(runtime: Runtime, delivery: Delivery) -> Delivery:
    """Return the delivery as a first attempt if it has stored progress."""
    is_renewed = delivery.attempt > 1 and renewal_in(_read_value(runtime, delivery, RENEWED)).epoch == delivery.epoch
    return replace(delivery, attempt=1) if is_renewed else delivery


def shutdown_outcome(runtime: Runtime, delivery: Delivery) -> Outcome:
    """Return ``after_shutdown``, counting only the claims since the task last suspended itself or made progress."""
    if type(ended := after_shutdown(delivery)) is Defer:
        return ended
    # The value of SUSPENDED begins with the epoch of the last suspension.
    suspended_in = int(_read_value(runtime, delivery, SUSPENDED).get(SUSPENDED, "0").partition(" ")[0])
    first_epoch = max(suspended_in, renewal_in(_read_value(runtime, delivery, RENEWED)).epoch)
    recent = replace(with_renewed_budget(runtime, delivery), epoch=delivery.epoch - first_epoch)
    return committed_completion(runtime, delivery) or after_shutdown(recent)


# ── parents ──


def continued_wait(runtime: Runtime, delivery: Delivery) -> Defer | None:
    """Return the next suspension of a parent whose children have not finished, or None if its handler must run."""
    journal = Journal(runtime, delivery)
    try:
        waits = Children(journal).still_waiting()
    except TaskMQError:  # the handler's own call reports the error
        return None
    finally:
        journal.closed = True
    return _suspension(waits) if waits else None
