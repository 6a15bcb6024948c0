"""Coordinate the concurrent steps and waits of a coroutine handler.

A wait that cannot finish does not raise, because ``gather`` could return that exception as a value, and ``TaskGroup``
would cancel running steps. It *parks*. Once no step is running and no wait can finish, the handler's task is cancelled
and the attempt is suspended on all parked waits.

Waits and steps outside the handler's own task finish one at a time, in the order in which they finished in earlier
runs. That order is stored as their *rank*. A race between them therefore has the same winner in every run. Version 1.0
stored no ranks, so its steps finish in the order of their entries. A step with a connection returns immediately.

A *step* is the function of a checkpoint (async_steps.py), and a *wait* is a sleep, a receive or a wait for children
(waits.py). A *branch* is an asyncio task that the handler has started. To *suspend* is to end the attempt so that the
task waits in the store. The handler later runs again from the top.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, TypeVar

from msgspec.structs import replace

from taskmq._handlers.control_flow import Suspended
from taskmq._long_tasks.asyncio_timeouts import is_inside_timeout
from taskmq._long_tasks.journal import HAND_BACK, Journal, Pending, enclosing_steps, log
from taskmq._long_tasks.runtime import in_own_thread
from taskmq._long_tasks.waits import POLL_AGAIN, Wait
from taskmq.policy.checkpoints import MAX_CHECKPOINTS

T = TypeVar("T")

MAX_THREAD_STEPS = 32
"""The number of functions that one attempt runs in threads at a time."""
MAX_STORE_CALLS = 4
"""The number of store calls that one attempt makes at a time."""
QUIET_PERIOD = 0.05
"""Seconds that the concurrent branches of a handler get to reach their next call before the task is suspended."""
POLL_INTERVAL = 1.0
"""Seconds between polls of parked waits while a step keeps the attempt running."""
TICK = 0.005
"""Seconds between two checks of the parked waits."""
LOOP_TURNS = 10
"""Iterations of the event loop in which the result of one wait reaches the code that awaits it."""
UNRANKED = -1
"""The rank of a concurrent step whose result or failure has not reached its caller yet."""


@dataclass(eq=False)
class _Parked:
    """A wait whose caller is blocked on ``future``.

    * ``wait``: None if the caller only waits for the task to be handed back.
    * ``pending``: What the wait still needs, or None if it can finish.
    * ``order``: Of the waits that can finish, the smallest goes first. It is the rank from an earlier run, then whether
      the wait is a sleep, then the position of its entry.
    * ``steps``: The steps inside which the wait was called.
    """

    wait: Wait | None
    pending: Pending | None
    order: tuple[float, bool, int]
    task: asyncio.Task[Any] | None = field(default_factory=asyncio.current_task)
    steps: tuple[object, ...] = field(default_factory=enclosing_steps.get)
    future: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


@dataclass(order=True)
class _FinishedStep:
    """A step whose caller is blocked on ``future`` until the calls with a smaller rank have finished.

    ``position`` orders the results that an earlier run has stored without a rank, because it was handed back.
    """

    rank: float
    position: float
    arrival: int
    future: asyncio.Future[None] = field(compare=False)


class Coordinator:
    """The concurrent calls of one attempt on one event loop.

    * ``step_tasks``: The asyncio task of each running step, by key.
    * ``interruptible``: The tasks of the steps that are awaiting a coroutine function.
    * ``abandoned``: The running steps that the handler no longer awaits.
    """

    def __init__(self, journal: Journal, handler_task: Callable[[], asyncio.Task[Any] | None]) -> None:
        self.loop = asyncio.get_running_loop()
        self.thread_slots = asyncio.Semaphore(MAX_THREAD_STEPS)
        self.step_tasks: dict[str, asyncio.Task[Any]] = {}
        self.interruptible: set[asyncio.Task[Any]] = set()
        self.abandoned: set[object] = set()
        self._journal = journal
        self._handler_task = handler_task
        self._store_slots = asyncio.Semaphore(MAX_STORE_CALLS)
        self._store_calls = self._step_writes = self._ranked_calls = self._arrivals = self._delayed_failures = 0
        self._finished_steps: list[_FinishedStep] = []
        """A heap whose first step is the next to return."""
        self._parked: list[_Parked] = []
        self._supervisor: asyncio.Task[None] | None = None
        self._quiet_at = self._polled_at = 0.0
        self._first_caller: asyncio.Task[Any] | None = None
        self._has_branches = False

    @property
    def is_active(self) -> bool:
        """Whether a step is running, or a wait is parked."""
        return bool(self._journal.running) or not (self._supervisor is None or self._supervisor.done())

    @property
    def failure_count(self) -> int:
        """A number that grows when a call fails, and when a delayed failure reaches its caller."""
        return self._journal.failures.count + self._delayed_failures

    def is_in_branch(self) -> bool:
        """Return whether the caller is neither the handler's own task nor that of the enclosing step."""
        task = asyncio.current_task()
        return task is not self._handler_task() and task not in self.interruptible

    def note_caller(self) -> None:
        """Record whether the handler makes its calls from several asyncio tasks."""
        self._first_caller = self._first_caller or asyncio.current_task()
        self._has_branches = self._has_branches or asyncio.current_task() is not self._first_caller

    def note_activity(self) -> None:
        """Give the handler's branches time to reach their next call."""
        self._quiet_at = monotonic() + QUIET_PERIOD

    async def call_store(self, call: Callable[[], T]) -> T:
        """Run a blocking call of the journal in a thread."""
        self._store_calls += 1
        try:
            async with self._store_slots:
                return await in_own_thread(call)
        finally:
            self._store_calls -= 1
            self.note_activity()

    async def write_step(self, call: Callable[[], T]) -> T:
        """Run a write of a running step in a thread. Finished steps do not wait for it."""
        self._step_writes += 1
        try:
            return await self.call_store(call)
        finally:
            self._step_writes -= 1

    async def call_journal(self, call: Callable[[], T]) -> T:
        """Run a call of the journal that blocks only if the journal has to read from the store."""
        return await self.call_store(call) if self._journal.may_block else call()

    async def hand_back_if_due(self) -> None:
        """During a shutdown, hand the task back once its running steps have finished."""
        if await self.call_journal(self._journal.must_hand_back):
            await self._park(None, HAND_BACK)

    async def wait(self, wait: Wait) -> Any:
        """Return the wait's result, or suspend the attempt."""
        await self.call_journal(wait.begin)
        try:
            return await self.finish_wait(wait)
        finally:
            self._journal.end_call(wait.key)

    async def finish_wait(self, wait: Wait) -> Any:
        """Continue a wait that has begun."""
        is_concurrent = asyncio.current_task() is not self._handler_task()
        while True:
            pending = await self.call_store(wait.poll)
            if pending is not None or is_concurrent:
                await self._park(wait, pending)
            if is_concurrent:
                self._record_order(wait)
            if (result := wait.take()) is not POLL_AGAIN:
                return result

    def _record_order(self, wait: Wait) -> None:
        entry = self._journal.get(wait.key)
        if entry is not None and not entry.rank:
            self._journal.defer(wait.key, replace(entry, rank=self._next_rank()))

    def _next_rank(self) -> int:
        """Return a rank that sorts by the claim in which a call finished, and then by its order in that claim."""
        self._ranked_calls += 1
        return self._journal.delivery.epoch * MAX_CHECKPOINTS + self._ranked_calls

    async def finish_step(self, key: str, *, is_recalled: bool) -> None:
        """Wait until a concurrent step may return its result, and store its rank."""
        entry = self._journal.get(key)
        if entry is None or self._journal.awaits_commit(key):  # a deferred entry would survive a rollback
            return
        position = entry.position if is_recalled else math.inf
        # A position is smaller than any rank, so the steps of version 1.0 go before those that finished later.
        if await self._wait_for_turn(entry.rank or entry.position, position) and entry.rank == UNRANKED:
            self._journal.defer(key, replace(entry, rank=self._next_rank()))

    async def finish_failed_step(self, key: str) -> None:
        """Wait until a concurrent step may raise its exception, and store its rank."""
        failures = self._journal.failures
        rank = failures.rank_of(key)
        if await self._wait_for_turn(rank):
            self._delayed_failures += 1
            if rank == UNRANKED:
                with self._journal.lock:
                    failures.set_rank(key, self._next_rank())

    async def _wait_for_turn(self, rank: int, position: float = math.inf) -> bool:
        """Wait for the calls with a smaller rank. Return False if there is no rank or the attempt is ending."""
        if not rank or not self._journal.is_active:
            return False
        self._arrivals += 1
        step = _FinishedStep(
            math.inf if rank == UNRANKED else rank, position, self._arrivals, self.loop.create_future()
        )
        heapq.heappush(self._finished_steps, step)
        self._start_supervisor()
        await step.future
        return self._journal.is_active

    def _is_step_next(self, ready: list[_Parked]) -> bool:
        """Return whether a finished step goes first. A call that is reading from the store may have a smaller rank."""
        if not self._finished_steps or self._store_calls > self._step_writes:
            return False
        return all(self._finished_steps[0].rank <= parked.order[0] for parked in ready)

    async def _park(self, wait: Wait | None, pending: Pending | None) -> None:
        self._journal.check_active()
        entry = None if wait is None else self._journal.get(wait.key)
        order = (
            (0.0, False, 0)
            if wait is None or entry is None
            else (entry.rank or math.inf, wait.is_timer, entry.position)
        )
        parked = _Parked(wait, pending, order)
        self._parked.append(parked)
        self._start_supervisor()
        await parked.future
        self.note_activity()

    def _start_supervisor(self) -> None:
        if self._supervisor is None or self._supervisor.done():
            self._polled_at = monotonic()
            self._supervisor = self.loop.create_task(self._supervise())

    async def _supervise(self) -> None:
        """Let waits and steps finish one at a time, and suspend the attempt when nothing else can happen."""
        while True:
            for _ in range(LOOP_TURNS):
                await asyncio.sleep(0)
            self._parked = [parked for parked in self._parked if not parked.future.done()]
            while self._finished_steps and self._finished_steps[0].future.done():  # its caller was cancelled
                heapq.heappop(self._finished_steps)
            if not (self._parked or self._finished_steps):
                return
            is_alone = not self._has_branches and self._first_caller is self._handler_task()
            is_quiet = is_alone or monotonic() >= self._quiet_at
            ready = [parked for parked in self._parked if parked.pending is None]
            ready = list(filter(self._is_awaited, ready)) or (ready if is_quiet else [])
            if self._is_step_next(ready):
                heapq.heappop(self._finished_steps).future.set_result(None)
            elif self._store_calls:
                await asyncio.sleep(TICK / 5)
            elif ready:
                min(ready, key=lambda parked: parked.order).future.set_result(None)
            elif monotonic() >= self._polled_at + POLL_INTERVAL:
                await self._poll_again()
            elif is_quiet and any(map(self._is_awaited, self._parked)) and not self._has_running_step():
                self._warn_about_timeouts()
                self._suspend()
                return
            else:
                await asyncio.sleep(TICK)

    def _is_awaited(self, parked: _Parked) -> bool:
        """Return False for a task that nothing awaits, such as the loser of a race that was not cancelled."""
        # asyncio has no public way to ask. If the attribute disappears, every task counts as awaited.
        handler_task = self._handler_task()
        return handler_task is None or parked.task is handler_task or bool(getattr(parked.task, "_callbacks", True))

    def _has_running_step(self) -> bool:
        waiting_steps = {step for parked in self._parked for step in parked.steps}
        return bool(self._journal.running - waiting_steps - self.abandoned)

    async def _poll_again(self) -> None:
        for parked in list(self._parked):
            if parked.wait is not None:
                try:
                    parked.pending = await in_own_thread(parked.wait.poll)
                except Exception as error:
                    if not parked.future.done():
                        parked.future.set_exception(error)
        self._polled_at = monotonic()

    def _warn_about_timeouts(self) -> None:
        """Log a warning if an asyncio timeout surrounds an endless wait, because the suspension ends its timer."""
        for parked in self._parked:
            is_endless = parked.wait is not None and parked.pending is not HAND_BACK and parked.wait.is_endless
            if is_endless and (is_inside_timeout(parked.task) or is_inside_timeout(self._handler_task())):
                log.warning(
                    "an asyncio timeout cannot end %s of task %s while the task is suspended: "
                    "pass timeout= to that call",
                    parked.wait,
                    self._journal.delivery.id,
                )
                return

    def _suspend(self) -> None:
        self._journal.suspension += [parked.pending for parked in self._parked if parked.pending is not None]
        handler_task = self._handler_task()
        for parked in self._parked:
            if handler_task is None or parked.task is handler_task:
                parked.future.set_exception(Suspended())
            else:
                parked.future.cancel()
        if handler_task is not None and all(parked.task is not handler_task for parked in self._parked):
            handler_task.cancel()

    def cancel_waits(self) -> None:
        """Cancel the waits that the handler has left behind, and let its finished steps return."""
        for parked in self._parked:
            parked.future.cancel()
        for step in self._finished_steps:
            if not step.future.done():
                step.future.set_result(None)
        if self._supervisor is not None:
            self._supervisor.cancel()

    def interrupt_steps(self) -> None:
        """Cancel the running coroutine functions. A function in a thread cannot be stopped."""
        while self.interruptible:
            self.interruptible.pop().cancel()
