"""Run the steps of a coroutine handler.

Each try runs in a separate asyncio task, so that its result is stored even if the caller is cancelled meanwhile.

A *step* is the function of one ``acheckpoint`` call, and a *try* is one call of that function. ``Step`` (steps.py) has
the logic that is shared with synchronous handlers, the ``Journal`` (journal.py) has the attempt's stored values, and
the ``Coordinator`` (concurrency.py) tracks the steps and waits that run at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from typing import Any

from taskmq._async import run_in_thread, under_async_to_sync
from taskmq._long_tasks.concurrency import UNRANKED, Coordinator
from taskmq._long_tasks.journal import enclosing_steps
from taskmq._long_tasks.runtime import in_own_thread
from taskmq._long_tasks.step_failures import is_failure
from taskmq._long_tasks.steps import NO_RESULT, Step


class AsyncStep:
    """One call of ``acheckpoint``."""

    def __init__(self, step: Step, coordinator: Coordinator, call: partial[Any], connection: Any) -> None:
        self._step = step
        self._journal = step.journal
        self._coordinator = coordinator
        self._call = call
        self._connection = connection
        self._is_coroutine = iscoroutinefunction(call.func)
        self._has_started = self._is_cancelled = False
        self._releases_thread = not under_async_to_sync()  # there, the function runs in the thread of the caller

    async def run(self) -> Any:
        """Return the stored result, or call the function until it returns or its retries are used up."""
        step, coordinator = self._step, self._coordinator
        await coordinator.call_journal(step.reserve)
        is_concurrent = coordinator.is_in_branch() and self._connection is None
        if is_concurrent:
            step.rank = UNRANKED
        try:
            try:
                result = await self._recall_or_call()
            except Exception as error:
                if is_concurrent and is_failure(error):
                    await coordinator.finish_failed_step(step.key)
                raise
            if is_concurrent:
                await coordinator.finish_step(step.key, is_recalled=not self._has_started)
        except BaseException:
            self._journal.release(step.key)
            self._journal.release_nested(step)
            raise
        finally:
            self._journal.end_call(step.key)
            coordinator.note_activity()
        return result

    async def _recall_or_call(self) -> Any:
        step, coordinator = self._step, self._coordinator
        if (earlier_try := coordinator.step_tasks.get(step.key)) is not None:  # its caller was cancelled
            await asyncio.wait([earlier_try])
        result = step.recall()
        while result is NO_RESULT:
            if (backoff := await coordinator.call_journal(step.backoff)) is not None:
                await coordinator.finish_wait(backoff)
            result = await self._try()
            if result is NO_RESULT:
                await self._pause()
            else:
                await coordinator.hand_back_if_due()
        return result

    async def _pause(self) -> None:
        """Wait out a short backoff. The step counts as running meanwhile, so that the attempt is not suspended."""
        self._journal.running.add(self._step)
        try:
            await asyncio.sleep(self._step.pause)
        finally:
            self._journal.running.discard(self._step)

    async def _try(self) -> Any:
        """Call the function once. Return its stored result, or NO_RESULT if it is to be retried."""
        step, journal, coordinator = self._step, self._journal, self._coordinator
        # A nested step takes no slot, because the steps around it could hold them all.
        async with nullcontext() if self._is_coroutine or enclosing_steps.get() else coordinator.thread_slots:
            journal.check_active()
            await coordinator.call_journal(journal.stop_if_asked)
            await coordinator.hand_back_if_due()
            failures_before, self._has_started = coordinator.failure_count, False
            journal.running.add(step)
            task = coordinator.step_tasks[step.key] = coordinator.loop.create_task(self._call_and_store())
            task.add_done_callback(self._forget)
            try:
                result, error = await asyncio.shield(task)
            except asyncio.CancelledError:
                await self._leave(task, sibling_failed=coordinator.failure_count > failures_before)
                raise
        if error is None:
            return result
        if self._has_started:
            will_retry = partial(step.will_retry, error)
            if await coordinator.call_store(will_retry) if step.has_retries else will_retry():
                return NO_RESULT
        raise error

    async def _leave(self, task: asyncio.Task[Any], *, sibling_failed: bool) -> None:
        """Handle the cancellation of the caller.

        A ``TaskGroup`` cancels the siblings of a failed step, and these keep running. Any other cancellation interrupts
        a coroutine function. The caller's transaction must not end while the step uses its connection.
        """
        self._is_cancelled = True
        if not task.done():
            self._coordinator.abandoned.add(self._step)
        if task in self._coordinator.interruptible and (not sibling_failed or self._connection is not None):
            task.cancel()
            await asyncio.wait([task])
        elif self._connection is not None:
            await asyncio.wait([task])

    def _forget(self, task: asyncio.Task[Any]) -> None:
        """Remove a finished try from the records of running steps."""
        self._journal.running.discard(self._step)
        self._coordinator.abandoned.discard(self._step)
        self._coordinator.step_tasks.pop(self._step.key, None)
        self._coordinator.note_activity()

    async def _call_and_store(self) -> tuple[Any, BaseException | None]:
        """Return the result or the exception. A SystemExit that escaped from a task would stop the event loop."""
        step = self._step
        enclosing_steps.set((*enclosing_steps.get(), step))
        try:
            if self._journal.has_unsaved or self._connection is not None:
                await self._with_connection(step.prepare)
            if self._is_cancelled:
                return None, None
            self._has_started = True
            result = self._call() if self._is_coroutine else await in_own_thread(self._call_in_thread)
            if step.has_returned:
                return result, None
            if isawaitable(result):
                result = await self._await_interruptibly(result)
            step.has_returned = True
            return await self._with_connection(partial(step.store, result)), None
        except BaseException as error:
            return None, error

    def _call_in_thread(self) -> Any:
        """Call a synchronous function, and store its result from the same thread if possible."""
        try:
            result = self._call()
        finally:
            if self._releases_thread:
                self._journal.runtime.release_thread()
        if isawaitable(result) or self._connection is not None:
            return result
        self._step.has_returned = True
        return self._step.store(result, None)

    async def _await_interruptibly(self, awaitable: Any) -> Any:
        """Await the function's result. Only during this time may the try be cancelled, and not while it is stored."""
        task = self._coordinator.step_tasks[self._step.key]
        self._coordinator.interruptible.add(task)
        try:
            return await awaitable
        finally:
            self._coordinator.interruptible.discard(task)

    async def _with_connection(self, call: Callable[[Any], Any]) -> Any:
        if self._connection is None:
            return await self._coordinator.write_step(partial(call, None))
        return await run_in_thread(call, self._connection)
