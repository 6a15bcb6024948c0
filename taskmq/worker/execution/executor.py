"""Turn a Delivery into an Outcome: find the handler, decode the arguments, call it, and classify the result.

The executor never raises and never settles anything. Each stage is a small method that takes one Execution.
``_failure`` and ``_signal_outcome`` decide the task's outcome, and the store applies that outcome to the queue.

Any handler or hook may return an awaitable. That needs an event loop, which each pool reaches differently: a handler
thread waits for the worker's loop, while the ``asyncio`` pool already runs on it. The pipeline therefore returns a
``Pause``, and its caller awaits it and passes the result to ``then``. The store calls of workflows are awaited in the
same way, and run in a thread (worker/execution/workflows.py).

Each attempt has its own ``contextvars`` context for its hooks, its handler and whatever they await. A variable set by
``before_run`` is visible to the handler and to ``after_run``, but not to other tasks.

A *misfit* is a task whose arguments do not match this worker's signature of the handler. ``ROOT`` is the built-in
handler of the task that represents a whole workflow. The *journal* has the stored values of a long task.
"""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from os import _exit, getpid
from random import Random
from threading import Thread
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from taskmq import outcome
from taskmq._handlers import control_flow
from taskmq._handlers.context import Context, Host, Report, enter, killed_after
from taskmq._handlers.journal import Journal
from taskmq._handlers.long_task_runtime import Runtime
from taskmq._utils.clock import SECOND, monotonic
from taskmq._utils.envelope import Envelope, Misfit
from taskmq._utils.envelope import decode as decode_envelope
from taskmq._utils.envelope import encode as encode_envelope
from taskmq._workflows.builder import has_steps
from taskmq._workflows.runtime import ROOT, STEPS, WorkflowsUnsupported
from taskmq.errors import ConfigError, EncryptionError, InvalidArgument, PayloadTooLarge, TaskMQError, TransportError
from taskmq.message import BatchDelivery, Delivery
from taskmq.outcome import Outcome
from taskmq.policy.lease import MAX_EXPIRIES
from taskmq.policy.retry import Retry
from taskmq.task import Publisher, Task
from taskmq.worker.core.attempt import Execution, Pause, Stop
from taskmq.worker.core.failure import Interrupted, describe, interruption_error, timed_out, trace, write_trace
from taskmq.worker.core.unhandled import version_for_others
from taskmq.worker.execution import batch_calls, long_tasks, soft_timeout, workflows
from taskmq.worker.execution.retries import retry_later, retry_or_dead
from taskmq.worker.execution.superseded import cancel_if_superseded

if TYPE_CHECKING:
    import contextvars
    from asyncio import AbstractEventLoop
    from collections.abc import Mapping

    from taskmq._handlers.hooks import Hooks, RemainingHooks
    from taskmq._handlers.resources import Resources
    from taskmq.transport.base import Store

log = logging.getLogger("taskmq.worker")
log.addFilter(write_trace)

INTERNAL_ERROR_DELAY = 5 * SECOND
"""The retry delay after an attempt fails outside its handler."""
DEAD_CHILD_HOOK_TIMEOUT = 10.0
"""Seconds that the process pool waits for the hooks of an attempt whose child process has died."""
MAX_MISFIT = 1000
"""The maximum length, in characters, of the stored description of a signature mismatch."""

_NOTHING = outcome.Ack()
"""The outcome of a handler that has returned None."""
_DATA = frozenset({bool, int, float, str, list, tuple, dict})
"""Common result types, none of which is awaitable. Testing these is ten times faster than ``inspect.isawaitable``."""


class RunnableApp(Publisher, Protocol):
    """The part of App that the executor uses."""

    hooks: Hooks
    _resources: Resources

    @property
    def handlers(self) -> Mapping[str, Task[..., Any]]: ...

    @property
    def store(self) -> Store: ...


class Executor:
    """The pipeline that runs handlers, in whichever thread calls ``run``.

    ``loop`` returns the event loop for ``async def`` handlers. ``report`` receives progress reports, and ``host`` is
    notified when a handler waits for another task.

    ``run`` executes the whole pipeline. A pool that must not block calls ``start`` instead, in a new context for the
    attempt, and resumes each ``Pause`` until it gets an outcome. If that raises, the pool calls ``broken``.
    """

    def __init__(
        self,
        app: RunnableApp,
        loop: Callable[[], AbstractEventLoop],
        rng: Random | None = None,
        report: Report | None = None,
        host: Host | None = None,
        pool: str | None = None,
    ) -> None:
        self._pool = pool
        self._app = app
        self._handlers = app.handlers
        self._root: Task[..., Any] = Task(app, workflows.root, {"name": ROOT})
        self._hooks = app.hooks
        self._max_result = app.config.max_result
        self._loop = loop
        self._rng = rng or Random()
        self._report = report
        self._host = host
        self._misfit_wait = round(app.config.misfit_wait_s * SECOND)
        self.runtime = Runtime(lambda: app.store, lambda name, value: self._encode_result(app.handlers[name], value))
        self.runtime.keyring = app.config._keyring
        self.runtime.spawner = long_tasks.AppSpawner(
            self.runtime,
            lambda message: app.enqueue_many([message])[0].id,
            self._handlers,
            getattr(app, "_default_priority_level", 0),
        )
        getattr(app, "_configure_long_tasks", lambda _: None)(self.runtime)
        self._pid = getpid()
        self._running: dict[int, Execution] = {}  # keyed by id(delivery); the value keeps the delivery alive
        self._shutdown_deaths: dict[tuple[str, int], object] = {}

    # ── from handler threads ──

    def run(self, delivery: Delivery) -> Outcome:
        """Execute a delivery and return its outcome. Never raises."""
        try:
            context = copy_context()
            ended = context.run(self.start, delivery)
            if type(ended) is Pause:
                ended = self._wait(context, ended)
        except BaseException as error:  # no argument, result or bug may stop the worker
            ended = self.broken(delivery, error)
        self.end_fork()
        return ended  # type: ignore[return-value]

    def end_fork(self) -> None:
        """Exit if this process was forked by a handler, because it must not act as the worker."""
        if getpid() != self._pid:
            _exit(0)

    def handler(self, delivery: Delivery) -> Task[..., Any] | None:
        """Return the delivery's handler, or None if it is not registered."""
        return self._handlers.get(delivery.handler)

    @property
    def handler_names(self) -> frozenset[str]:
        """The names of the registered handlers."""
        return frozenset(self._handlers)

    def bound(self, delivery: Delivery) -> tuple[float, bool] | None:
        """Return the attempt's timeout in seconds and whether its handler is a coroutine, or None without a timeout."""
        task = self._handlers.get(delivery.handler)
        try:
            timeout = _timeout(decode_envelope(delivery.body), task)
        except InvalidArgument:  # the attempt itself reports the damaged body
            return None
        return None if timeout is None else (timeout, bool(task and task.can_be_cancelled))

    def broken(self, delivery: Delivery, error: BaseException) -> Outcome:
        """Return the outcome of an attempt that failed unexpectedly outside its handler."""
        self._running.pop(id(delivery), None)
        text, frames = describe(error), trace(error)
        log.critical("task %s (%s) broke its attempt: %s\n%s", delivery.id, delivery.handler, text, frames)
        return retry_or_dead(delivery, INTERNAL_ERROR_DELAY, text, frames)

    def on_child_died(self, delivery: Delivery, error: BaseException, stop: Stop | None, started: float) -> Outcome:
        """Return the outcome of an attempt whose child process has died, and call its hooks. Never raises.

        ``stop`` is why the process was killed, or None after a crash. ``started`` is the attempt's monotonic start.
        """
        try:
            context = copy_context()
            ended = context.run(self._process_died, delivery, error, stop, started)
            return self._wait(context, ended) if type(ended) is Pause else ended  # type: ignore[return-value]
        except BaseException as fault:
            return self.broken(delivery, fault)

    def _process_died(
        self, delivery: Delivery, error: BaseException, stop: Stop | None, started: float
    ) -> Outcome | Pause:
        killed_after.set(monotonic() - started)
        attempt = self._prepare(delivery)
        if type(attempt) is not Execution:
            return attempt  # type: ignore[return-value]
        if attempt.envelope.returned is not None and delivery.epoch < MAX_EXPIRIES:
            log.warning("task %s is deferred for 1 s: its process died while it collected its steps", delivery.id)
            return outcome.Defer(SECOND)
        enter(attempt.context)
        attempt.stop = stop
        attempt.stop_requested = attempt.context.cancelled = stop in (Stop.CANCEL, Stop.SHUTDOWN)
        completion = long_tasks.committed_completion(self.runtime, delivery)
        if type(delivery) is not BatchDelivery:
            attempt.delivery = long_tasks.with_renewed_budget(self.runtime, delivery)
        ended = (
            self._after_handler(attempt, None, error)
            if completion is None
            else self._call_end_hooks(attempt, completion)
        )
        return ended if attempt.envelope.parent is None else long_tasks.then_report(self.runtime, attempt, ended)

    def report_abandoned(self, delivery: Delivery, dead: outcome.Dead, run: Callable[[RemainingHooks], object]) -> None:
        """Call the ``dead`` hooks of a task whose handler outlasted the shutdown. ``run`` runs async hooks."""
        if self._first_report(delivery):
            context, variables = Context(delivery, None, None, self._host), copy_context()
            variables.run(enter, context)
            variables.run(self._hooks.fire, "dead", context, dead, run=run)

    def is_running(self, delivery: Delivery) -> bool:
        """Return whether the delivery's handler is running. The hooks around the handler do not count."""
        return id(delivery) in self._running

    def _first_report(self, delivery: Delivery) -> bool:
        """Return True once per delivery: during a shutdown, the handler's thread and the worker may both report."""
        marker = object()
        return self._shutdown_deaths.setdefault((delivery.id, delivery.epoch), marker) is marker

    def _wait(self, context: contextvars.Context, pause: Pause) -> Outcome:
        """Resume a suspended attempt on the worker's loop until it has an outcome."""
        from taskmq.worker.execution.coroutines import CoroutineRun  # imported lazily: asyncio takes 35 ms

        step: Outcome | Pause = pause
        while type(step) is Pause:
            value, error = CoroutineRun(self._loop(), step).result(context)
            step = context.run(step.then, step.attempt, value, error)
            del error  # break the reference cycle between this frame and the traceback
        return step  # type: ignore[return-value]

    # ── from the heartbeat thread ──

    def cancel(self, delivery: Delivery, stop: Stop = Stop.CANCEL) -> None:
        """Ask a running delivery to stop, once: set ``cancelled`` in its context and cancel its coroutine."""
        attempt = self._running.get(id(delivery))
        if attempt is not None and not attempt.stop_requested:
            if attempt.stop is None or stop is Stop.CANCEL:  # a shutdown does not excuse an earlier timeout
                attempt.stop = stop
            attempt.stop_requested = attempt.context.cancelled = True
            if attempt.coroutine is not None:
                attempt.coroutine.cancel()

    def overdue(self, now: float) -> None:
        """Set ``cancelled`` for threaded handlers whose timeout has passed at ``now`` (monotonic)."""
        for attempt in list(self._running.values()):
            if now >= attempt.overdue_at and attempt.stop is None:
                attempt.stop = Stop.TIMEOUT
                attempt.context.cancelled = True
                log.warning(
                    "task %s (%s) runs longer than its timeout: current().cancelled is set; a thread cannot be stopped",
                    attempt.delivery.id,
                    attempt.delivery.handler,
                )

    # ── the pipeline, in the attempt's context ──

    def start(self, delivery: Delivery, is_checked: bool = False) -> Outcome | Pause:
        """Start an attempt in its own context, and run it until it finishes or has to await something."""
        task = self._handlers.get(delivery.handler)
        is_rerun = delivery.epoch > 1 or type(delivery) is BatchDelivery
        if is_rerun and not is_checked and (check := self._check_before_rerun(task, delivery)) is not None:
            return long_tasks.after_store_call(check, lambda _, ended, __: ended or self.start(delivery, True))
        if (
            task is not None
            and not task.attempt_limits
            # The fast path: a body with only positional arguments needs no envelope.
            and (args := task.signature.plain_args(delivery.body)) is not None
        ):
            context = Context(delivery, None, self._report, self._host, self.runtime)
            return self._enter(Execution(task, delivery, context, args, {}))
        attempt = self._prepare(delivery)
        if type(attempt) is not Execution:
            return attempt  # type: ignore[return-value]
        envelope = attempt.envelope
        step: Outcome | Pause
        if envelope.needs_store:
            reading = workflows.in_thread(workflows.resolve_step, self._app, delivery, envelope)
            step = Pause(self._after_read, attempt, reading, handler=False)
        else:
            step = self._enter(attempt)
        is_child = envelope.parent is not None and type(delivery) is not BatchDelivery
        return long_tasks.then_report(self.runtime, attempt, step) if is_child else step

    def _check_before_rerun(self, task: Task[..., Any] | None, delivery: Delivery) -> Callable[[], Any] | None:
        """Return a store call that may yield the outcome of a task that need not run again, or None."""
        is_debounced = task is not None and "debounce" in task._task_options
        checks: list[Callable[[], Outcome | None]] = [
            partial(cancel_if_superseded, self.runtime, item)  # a batch is split until such a task is alone
            for item in (delivery.items if isinstance(delivery, BatchDelivery) else [delivery])
            if item.epoch > 1 and (item.has_own_partition or (is_debounced and item.ordered))
        ]
        if delivery.handler in self.runtime.parents:
            checks.append(partial(long_tasks.continued_wait, self.runtime, delivery))
        # The call runs the checks in order, and returns the first outcome or None.
        return partial(next, filter(None, (check() for check in checks)), None) if checks else None

    def _after_read(self, attempt: Execution, read_result: Any, error: BaseException | None) -> Outcome | Pause:
        """Continue after reading other steps, which yielded either the arguments or an outcome without a run."""
        delivery = attempt.delivery
        try:
            if error is not None:
                raise error
            if type(read_result) is not workflows.Arguments:
                delivery.reported_cost = 0  # the handler is not called
                return self._dead_unstarted(delivery, read_result) if type(read_result) is outcome.Dead else read_result
        except InvalidArgument as fault:
            return self._unusable(delivery, fault)
        except TransportError as failure:
            log.warning(
                "task %s is deferred for 1 s: the results of its steps cannot be read: %s", delivery.id, failure
            )
            return outcome.Defer(SECOND)
        try:
            attempt.args, attempt.kwargs = attempt.task.decode_call(read_result.args, read_result.kwargs)
        except InvalidArgument as misfit:
            return self._misfit(attempt.task, delivery, attempt.envelope, misfit)
        return self._enter(attempt)

    def _enter(self, attempt: Execution) -> Outcome | Pause:
        """Call the ``before_run`` hooks and then the handler."""
        enter(attempt.context)
        if self._hooks.before_run:
            awaitable = self._hooks.call(("before_run", attempt.context))
            if awaitable is not None:
                return Pause(self._run, attempt, awaitable, handler=False)
        return self._run(attempt)

    def _prepare(self, delivery: Delivery) -> Execution | Outcome | Pause:
        """Return the Execution for a delivery, or its outcome if it cannot be run."""
        task = self._handlers.get(delivery.handler)
        if task is None:
            if delivery.handler != ROOT:
                return outcome.Leave(delivery.version, b"")
            task = self._root
        try:
            envelope = decode_envelope(delivery.body)
        except InvalidArgument as error:
            return outcome.Retry(0) if type(delivery) is BatchDelivery else self._unusable(delivery, error)
        args: list[Any]
        kwargs: dict[str, Any]
        if type(delivery) is BatchDelivery:
            try:
                args, kwargs = [batch_calls.decode_items(task, delivery.items)], {}
            except InvalidArgument as error:  # the batch is split until the task that does not fit is alone
                return outcome.Retry(0, describe(error))
        elif envelope.needs_store:  # the arguments are not known yet, or no longer needed
            args, kwargs = [], {}
        else:
            try:
                args, kwargs = task.decode_call(envelope.args, envelope.kwargs)
            except InvalidArgument as error:
                return self._misfit(task, delivery, envelope, error)
        context = Context(delivery, envelope, self._report, self._host, None if task.batch_size else self.runtime)
        attempt = Execution(task, delivery, context, args, kwargs, _timeout(envelope, task))
        if soft := envelope.soft_timeout or task.attempt_limits.get("soft_timeout"):
            attempt.soft_timeout = soft / SECOND
        return attempt

    def _run(self, attempt: Execution, _: Any = None, __: Any = None) -> Outcome | Pause:
        """Call the handler. From here on the attempt can be cancelled."""
        self._running[id(attempt.delivery)] = attempt
        task = attempt.task
        if attempt.timeout:
            attempt.ends_at = monotonic() + attempt.timeout
        if attempt.soft_timeout:
            return self._run_interruptibly(attempt, attempt.soft_timeout)
        if task.is_coroutine:
            return Pause(self._after_handler, attempt)
        attempt.overdue_at = attempt.ends_at
        try:
            result = task.function(*attempt.args, **attempt.kwargs) if attempt.kwargs else task.function(*attempt.args)
        except BaseException as error:  # even SystemExit ends only this task
            return self._after_handler(attempt, None, error)
        return self._after_handler(attempt, result, None)

    def _run_interruptibly(self, attempt: Execution, seconds: float) -> Outcome | Pause:
        """Call a handler that has a soft timeout. Fail the task if this pool cannot enforce it."""
        task = attempt.task
        call = partial(task.function, *attempt.args, **attempt.kwargs)
        if task.can_be_cancelled:
            return Pause(
                self._after_handler, attempt, soft_timeout.await_within(seconds, task.soft_timeout_error, call)
            )
        attempt.overdue_at = attempt.ends_at
        try:
            result = self._call_within(seconds, task.soft_timeout_error, call)
        except BaseException as error:
            return self._after_handler(attempt, None, error)
        return self._after_handler(attempt, result, None)

    def _call_within(self, seconds: float, error: type[Exception], call: Callable[[], Any]) -> Any:
        if self._pool is None:  # a sandbox or an eager app, which enforces no time limit on functions
            return call()
        if problem := soft_timeout.problem_with(self._pool):
            raise control_flow.Dead("soft_timeout") from ConfigError(f"the task has a soft_timeout, but {problem}")
        return soft_timeout.call_within(seconds, error, call)

    def _after_handler(self, attempt: Execution, result: Any, error: BaseException | None) -> Outcome | Pause:
        """Handle the handler's result or exception. An awaitable result is awaited first."""
        if result is not None and type(result) not in _DATA and hasattr(type(result), "__await__"):
            attempt.overdue_at = math.inf  # an awaitable can be cancelled
            return Pause(self._after_handler, attempt, result)
        if attempt.context._journal is not None and not attempt.context._journal.closed:
            return self._close_journal(attempt, attempt.context._journal, result, error)
        self._running.pop(id(attempt.delivery), None)
        if error is not None:
            error = control_flow.unwrap_signal(error)
        if attempt.task.batch_size:
            stopped = attempt.stop is not None and _stopped_early(attempt, error)
            if type(attempt.delivery) is BatchDelivery:
                return batch_calls.BatchClassifier(self, attempt).outcome(result, error, stopped=stopped)
            if result is not None and not stopped:
                result, error = batch_calls.only_entry(attempt, result)
        ended: Outcome | Pause
        if attempt.stop is not None and _stopped_early(attempt, error):
            return self._call_end_hooks(attempt, self._stop_outcome(attempt, error))
        if error is not None:
            ended = self._error_outcome(attempt, error)
        elif result is not None:
            ended = self._success(attempt, result)
        else:
            return self._call_end_hooks(attempt, _NOTHING) if self._hooks.after_run else _NOTHING
        if self._hooks.after_run or type(ended) is outcome.Dead or attempt.failure is not None:
            return self._call_end_hooks(attempt, ended)
        return ended

    def _close_journal(
        self, attempt: Execution, journal: Journal, result: Any, error: BaseException | None
    ) -> Outcome | Pause:
        """Wait for the steps of a long task, store its last values, and find out whether it has suspended itself."""
        journal.ending = True
        then = partial(self._journal_closed, journal, result)
        if long_tasks.needs_loop(attempt, journal):
            return Pause(then, attempt, long_tasks.aclose(attempt, journal, result, error), handler=False)
        return then(attempt, long_tasks.close(attempt, journal, result, error, grace=self.runtime.grace), None)

    def _journal_closed(
        self,
        journal: Journal,
        result: Any,
        attempt: Execution,
        ending: long_tasks.Ending,
        failure: BaseException | None,
    ) -> Outcome | Pause:
        """Continue after the last values are stored."""
        self._running.pop(id(attempt.delivery), None)
        if failure is not None:
            raise failure
        if ending.outcome is not None:
            return self._call_end_hooks(attempt, ending.outcome)
        if journal.has_progressed and attempt.delivery.attempt > 1:
            attempt.delivery = msgspec.structs.replace(attempt.delivery, attempt=1)
        if journal.fatal is not None:
            return self._call_end_hooks(attempt, self._error_outcome(attempt, journal.fatal))
        return self._after_handler(attempt, result, ending.error)

    def _call_end_hooks(self, attempt: Execution, ended: Outcome | Pause) -> Outcome | Pause:
        """Call the ``failed``, ``dead`` and ``after_run`` hooks once the outcome is known."""
        if isinstance(ended, Pause):
            return ended
        calls: list[tuple[Any, ...]] = []
        if attempt.failure is not None:
            calls.append(("failed", attempt.context, attempt.failure))
            attempt.failure = None  # break the reference cycle through the traceback
        if type(ended) is outcome.Dead and self._reports_death(attempt):
            calls.append(("dead", attempt.context, ended))
        calls.append(("after_run", attempt.context, ended))
        return self._after_hooks(ended, *calls)

    def _reports_death(self, attempt: Execution) -> bool:
        """Return whether to call the ``dead`` hooks. A task that was cancelled ends CANCELLED, not FAILED."""
        return not attempt.stop_requested or (attempt.stop is not Stop.CANCEL and self._first_report(attempt.delivery))

    def _after_hooks(self, ended: Outcome, *calls: tuple[Any, ...]) -> Outcome | Pause:
        if killed_after.get() is not None and any(getattr(self._hooks, event) for event, *_ in calls):
            return self._call_hooks_with_timeout(ended, calls)
        return self._call_hooks(ended, calls)

    def _call_hooks(self, ended: Outcome, calls: tuple[tuple[Any, ...], ...]) -> Outcome | Pause:
        awaitable = self._hooks.call(*calls)
        return ended if awaitable is None else Pause(lambda *_: ended, awaitable=awaitable, handler=False)

    def _call_hooks_with_timeout(self, ended: Outcome, calls: tuple[tuple[Any, ...], ...]) -> Outcome | Pause:
        """Call the hooks of a dead child's attempt in a new thread, because the whole pool waits for this thread."""
        variables = copy_context()

        def call_hooks() -> None:
            step = variables.run(self._call_hooks, ended, calls)
            if type(step) is Pause:
                self._wait(variables, step)
            self.runtime.release_thread()

        thread = Thread(target=call_hooks, name="taskmq-hook", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process has reached its limit of threads
            return self._call_hooks(ended, calls)
        thread.join(DEAD_CHILD_HOOK_TIMEOUT)
        if thread.is_alive():
            log.error(
                "the hooks of task %s have not returned after %g s, and continue in the background",
                calls[0][1].task_id,
                DEAD_CHILD_HOOK_TIMEOUT,
            )
        return ended

    # ── classification ──

    def _stop_outcome(self, attempt: Execution, error: BaseException | None) -> Outcome:
        """Return the outcome of a handler that stopped early because it was asked to."""
        delivery = attempt.delivery
        if attempt.stop is Stop.TIMEOUT:
            return self._error_outcome(attempt, error or timed_out(attempt.timeout or 0.0, "the handler stopped early"))
        if attempt.stop is Stop.CANCEL:
            return self._error_outcome(attempt, error or interruption_error())
        ended = long_tasks.shutdown_outcome(self.runtime, delivery)
        if type(ended) is outcome.Dead:
            log.error(
                "task %s (%s) failed permanently (%s): %s", delivery.id, delivery.handler, ended.reason, ended.error
            )
        else:
            log.info("task %s (%s) was interrupted by the shutdown and will run again", delivery.id, delivery.handler)
        if isinstance(ended, outcome.Retry | outcome.Dead) and self._hooks.failed:
            attempt.failure = error or interruption_error()
        return ended

    def _error_outcome(self, attempt: Execution, error: BaseException) -> Outcome:
        if isinstance(error, control_flow.RetryLater | control_flow.Defer | control_flow.Dead):
            return self._signal_outcome(attempt, error)
        if isinstance(error, batch_calls.InvalidBatchResult):
            return batch_calls.invalid_result(attempt.delivery, error)
        return self._failure(attempt, error, "failed")

    def _encode_result(self, task: Task[..., Any], result: Any) -> bytes | None:
        """Encode a task's result. Raise InvalidArgument if it cannot be stored."""
        data = task.signature.encode_result(result)
        if data is not None and len(data) > self._max_result:
            raise PayloadTooLarge(
                f"the result of {task.name} is {len(data):,} bytes; {self._max_result:,} are allowed "
                "(max_result): store the data elsewhere and return a reference to it",
                size=len(data),
                limit=self._max_result,
            )
        return data

    def _success(self, attempt: Execution, result: Any) -> Outcome | Pause:
        try:
            data = self._encode_result(attempt.task, result)
        except InvalidArgument as error:  # no retry: it would repeat the side effects and fail again
            if has_steps(result):
                annotation = attempt.task.signature.result_annotation
                stored = workflows.keep_publishing(self._app, attempt.delivery, attempt.envelope, result, annotation)
                return Pause(self._after_storing_steps, attempt, stored, handler=False)
            log.error(
                "task %s (%s) failed permanently (result): %s", attempt.delivery.id, attempt.delivery.handler, error
            )
            return outcome.Dead("result", describe(error), trace(error))
        return outcome.Ack(data)

    def _after_storing_steps(self, attempt: Execution, ended: Any, error: BaseException | None) -> Outcome | Pause:
        """Continue after the steps that the handler returned have been stored, or storing them has failed."""
        delivery = attempt.delivery
        if isinstance(error, InvalidArgument | WorkflowsUnsupported):
            log.error("task %s (%s) failed permanently (steps): %s", delivery.id, delivery.handler, error)
            ended = outcome.Dead(STEPS, describe(error), trace(error))
        elif isinstance(error, ConfigError):  # older workers are still running during a deployment
            log.warning("task %s (%s) waits a minute to return steps: %s", delivery.id, delivery.handler, error)
            ended = outcome.Defer(60 * SECOND)
        elif isinstance(error, TaskMQError):
            ended = self._failure(attempt, error, "failed")
        elif error is not None:
            raise error
        return self._call_end_hooks(attempt, ended)

    def _signal_outcome(
        self, attempt: Execution, signal: control_flow.RetryLater | control_flow.Defer | control_flow.Dead
    ) -> Outcome:
        """Return the outcome that the handler requested by raising RetryLater, Defer or Dead."""
        if isinstance(signal, control_flow.Defer):
            return (outcome.DeferLimit if signal.limit else outcome.Defer)(signal.delay, partition=signal.partition)
        if isinstance(signal, control_flow.RetryLater):
            return retry_later(attempt, signal, self._app.config.max_payload)
        cause = signal.__cause__ or signal
        log.error(
            "task %s (%s) failed permanently: %s",
            attempt.delivery.id,
            attempt.delivery.handler,
            signal.reason,
            exc_info=cause,
        )
        return outcome.Dead(signal.reason, describe(cause), trace(cause))

    def _failure(self, attempt: Execution, error: BaseException, reason: str) -> Outcome:
        """Apply the retry policy.

        An interrupted attempt is retried regardless of ``on`` and ``never``, if it can be.
        """
        delivery = attempt.delivery
        if self._hooks.failed:
            attempt.failure = error
        text = describe(error)
        if control_flow.is_permanent(error) or not (
            attempt.task.retry.retries(error) or isinstance(error, Interrupted)
        ):
            ended: Outcome = outcome.Dead(reason, text, trace(error))
        else:
            delay = 0 if isinstance(error, Interrupted) else _policy(attempt).delay(delivery.attempt, self._rng)
            ended = retry_or_dead(delivery, delay, text, trace(error))
        task = delivery.id, delivery.handler
        if attempt.stop is Stop.CANCEL:
            log.info("task %s (%s) stopped on request: %s", *task, text)
        elif isinstance(ended, outcome.Dead):
            log.error("task %s (%s) failed permanently (%s): %s", *task, ended.reason, text, exc_info=error)
        else:
            log.warning("task %s (%s) failed, attempt %d: %s", *task, delivery.attempt, text, exc_info=error)
        return ended

    def _misfit(
        self, task: Task[..., Any], delivery: Delivery, envelope: Envelope, error: InvalidArgument
    ) -> Outcome | Pause:
        """Leave a task whose arguments do not match this worker's handler to a worker with another version of it.

        The task waits for ``misfit_wait`` (an hour by default), counted from the first mismatch.
        """
        if isinstance(error, EncryptionError):
            return self._retry_for_key(task, delivery, error)
        now = delivery.lease_until - delivery.lease  # the store's time at the claim
        last = envelope.misfit
        # Keep the deadline if the previous claim also ended in a mismatch.
        until = last.until if last is not None and last.epoch == delivery.epoch - 1 else now + self._misfit_wait
        version = version_for_others(delivery.version, task.signature.mark)
        if now >= until or version is None:
            return self._unusable(delivery, error)
        misfit = Misfit(
            self._host.worker if self._host else "", outcome.storable(str(error))[:MAX_MISFIT], until, delivery.epoch
        )
        return outcome.Leave(version, encode_envelope(msgspec.structs.replace(envelope, misfit=misfit)), misfit)

    def _retry_for_key(self, task: Task[..., Any], delivery: Delivery, error: EncryptionError) -> Outcome | Pause:
        """Retry a task whose values this worker cannot decrypt or encrypt. Another worker may have the key."""
        log.error("task %s (%s) cannot run, attempt %d: %s", delivery.id, delivery.handler, delivery.attempt, error)
        delay = max(INTERNAL_ERROR_DELAY, task.retry.delay(delivery.attempt, self._rng))
        ended = retry_or_dead(delivery, delay, describe(error), "")
        return self._dead_unstarted(delivery, ended) if isinstance(ended, outcome.Dead) else ended

    def _unusable(self, delivery: Delivery, error: InvalidArgument) -> Outcome | Pause:
        """Fail a task whose arguments no worker can use."""
        log.error("task %s (%s) failed permanently (arguments): %s", delivery.id, delivery.handler, error)
        return self._dead_unstarted(delivery, outcome.Dead("arguments", describe(error)))

    def _dead_unstarted(self, delivery: Delivery, dead: outcome.Dead) -> Outcome | Pause:
        return self._after_hooks(dead, ("dead", Context(delivery, Envelope()), dead))


def _stopped_early(attempt: Execution, error: BaseException | None) -> bool:
    """Return whether the handler ended because of the request to stop. An outcome that it chose itself is kept."""
    if isinstance(error, control_flow.RetryLater | control_flow.Defer | control_flow.Dead):
        return False
    if error is None and attempt.context._keeps_result:
        return False
    return attempt.context._cancel_seen or isinstance(error, Interrupted)


def _timeout(envelope: Envelope, task: Task[..., Any] | None) -> float | None:
    """Return the attempt's timeout in seconds. The task's own takes precedence over the handler's."""
    timeout = envelope.timeout or (task and task.timeout)
    return timeout / SECOND if timeout else None


def _policy(attempt: Execution) -> Retry:
    """Return the handler's retry policy, with any backoff settings that the task was enqueued with."""
    wire = attempt.envelope.retry
    if wire is None:
        return attempt.task.retry
    numbers: dict[str, Any] = {"backoff": wire.backoff, "base": wire.base, "cap": wire.cap, "jitter": wire.jitter}
    try:
        return dataclasses.replace(attempt.task.retry, **numbers)
    except InvalidArgument as error:  # written by another version or another language
        log.warning("task %s has invalid retry settings; using the handler's: %s", attempt.delivery.id, error)
        return attempt.task.retry
