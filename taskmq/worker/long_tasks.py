"""The end of an attempt that has used checkpoints or ``complete``."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any

from taskmq._async import run_in_thread
from taskmq._handlers.journal import Journal, Suspended
from taskmq.errors import LeaseLost, TaskMQError
from taskmq.message import Delivery
from taskmq.outcome import Ack, Defer, Outcome

log = logging.getLogger("taskmq.worker")


def would_block_loop(journal: Journal) -> bool:
    """Return whether ``close`` may call the store, and this thread runs an event loop."""
    asyncio = sys.modules.get("asyncio")
    on_loop = asyncio is not None and asyncio._get_running_loop() is not None
    return on_loop and (journal.has_unsaved_cursors or journal.completion is not None)


async def in_thread(call: Callable[[], Outcome | None]) -> Outcome | None:
    """Run ``call`` without blocking the event loop."""
    return await run_in_thread(lambda _: call(), None)


def close(journal: Journal, delivery: Delivery, result: Any, error: BaseException | None) -> Outcome | None:
    """Store the last cursors. Return the attempt's outcome, or None if the handler's result or exception decides."""
    journal.closed = True
    task = delivery.id, delivery.handler
    try:
        if journal.has_unsaved_cursors:
            journal.flush()
    except TaskMQError as failure:
        log.warning("task %s (%s): its last cursor values could not be stored: %s", *task, failure)
    try:
        completed = journal.committed_result(failed=error is not None)
    except TaskMQError as failure:
        log.warning("task %s (%s) is handed back, and succeeds if its transaction has committed: %s", *task, failure)
        return Defer(0)
    if completed is not None:
        if error is not None and not isinstance(error, Suspended | LeaseLost):
            log.warning("task %s (%s) raised after its transaction completed it", *task, exc_info=error)
        elif result is not None:
            log.info("task %s (%s) was completed by its transaction, so its return value is ignored", *task)
        return Ack(None if completed == "null" else completed.encode())
    if journal.lost and error is not None:
        log.warning("task %s (%s) stopped because this worker no longer holds it", *task)
        return Defer(0)  # the store rejects any outcome, and this one calls no failure hooks
    if journal.suspension is not None and (error is None or _is_suspension(error)):
        if error is None:
            log.warning("task %s (%s) caught the exception that suspends it; it is suspended anyway", *task)
        return journal.suspension
    return None


def _is_suspension(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):  # from an asyncio.TaskGroup
        return all(map(_is_suspension, error.exceptions))
    return isinstance(error, Suspended)
