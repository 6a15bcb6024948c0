"""Run Celery's tasks as handlers.

A handler passes its message to Celery's tracer, which calls the task and does the rest: signals, callbacks, chords and
the result backend. The hooks here report the outcomes that bypass the tracer, as Celery's worker would.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from typing import Any, NoReturn

from billiard.einfo import ExceptionInfo
from celery import exceptions, signals, states
from celery.app import trace
from celery.app.task import Context as Request
from kombu.exceptions import ContentDisallowed, OperationalError
from msgspec.structs import replace

from taskmq._actions.endings import cancel_own_task
from taskmq._actions.retries import retry_tasks
from taskmq._handlers.context import Context, current
from taskmq._handlers.control_flow import Dead, Defer, RetryLater, RunAsLastAttempt
from taskmq._utils.annotations import resolved_annotations
from taskmq._utils.django_connections import close_django_connections
from taskmq._utils.envelope import decode as decode_envelope
from taskmq._utils.envelope import decode_value
from taskmq._utils.field_types import has_encrypted_part
from taskmq.app import App
from taskmq.celery import broker, control, transactions
from taskmq.celery.apps import reports_aborted
from taskmq.celery.fencing import Fence, current_fence
from taskmq.celery.messages import (
    CeleryMessage,
    accepted_types,
    as_datetime,
    as_redelivered,
    decode_body,
    from_task,
    may_repeat,
    valid_name,
)
from taskmq.errors import ConfigError, TaskMQError
from taskmq.message import Message
from taskmq.options import TaskOptions
from taskmq.outcome import Dead as DeadOutcome
from taskmq.policy.lease import DIED, MAX_BLAMED
from taskmq.policy.retry import MAX_ATTEMPTS, Retry
from taskmq.queue import Partition
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.external_ids import slot_id
from taskmq.worker.core.failure import Interrupted
from taskmq.worker.pools.processes.child_state import ProcessDied

_received_log = logging.getLogger("celery.worker.strategy")
_reported: ContextVar[bool] = ContextVar("taskmq.celery.reported", default=False)
"""Whether the attempt's failure has already been reported to Celery."""
_error: ContextVar[BaseException | None] = ContextVar("taskmq.celery.error", default=None)
"""The attempt's exception, which the ``failed`` hook keeps for the ``dead`` hook."""


def default_queue(celery_app: Any, task: Any) -> str:
    """Return the queue of a task whose caller names none."""
    options = {name: value for name, value in task._get_exec_options().items() if value is not None}
    try:
        route = celery_app.amqp.router.route(options, task.name, (), {}, task)
        if route.get("queue") is None or route.get("exchange"):
            exchange = route.get("exchange") or route["queue"].exchange
            return broker.queue_for(celery_app, getattr(exchange, "name", exchange), route["routing_key"])
        return str(route["queue"].name)
    except Exception:  # a router function may depend on the arguments
        return str(celery_app.conf.task_default_queue)


class Handlers:
    """The handlers and hooks for one Celery app's tasks."""

    def __init__(self, celery_app: Any, app: App) -> None:
        self.hostname = f"celery@{socket.gethostname()}"
        self._celery = celery_app
        self._app = app
        self._accept = accepted_types(celery_app)
        self.tasks: dict[str, Any] = {}
        """Celery's tasks, by the names of their handlers."""
        self._registered_options: dict[str, TaskOptions] = {}
        self._tracers: dict[str, Callable[..., Any]] = {}
        app.hooks.add("failed", lambda _, error: _error.set(error))
        app.hooks.add("dead", self._on_dead)
        if reports_aborted(app):
            app.hooks.add("aborted", self._on_aborted)

    def register(self, *, default_limits: bool = True, soft_limits: bool = True) -> None:
        """Add a handler for each Celery task that has none yet, and replace those whose options have changed.

        ``default_limits`` applies the app's time limits to tasks without their own. Before version 5.7, only Celery's
        worker knew them. Without ``soft_limits``, no task has a soft time limit.
        """
        conf = self._celery.conf
        hard, soft = (conf.task_time_limit, conf.task_soft_time_limit) if default_limits else (None, None)
        for task in list(self._celery.tasks.values()):
            options = self._options(task, task.time_limit or hard, soft_limits and (task.soft_time_limit or soft))
            name = valid_name(task.name)
            if any(map(has_encrypted_part, resolved_annotations(task.run).values())):
                raise ConfigError(f"Celery stores the values of {task.name} as plaintext: use @app.task for Encrypted")
            if options != self._registered_options.get(name):
                if name in self.tasks:
                    self._app._registry.unregister(self._app.handlers[name])
                self._app.task(**options)(self._handler(task)).names_from = task.run
                self.tasks[name], self._registered_options[name] = task, options

    def _options(self, task: Any, time_limit: Any, soft_time_limit: Any) -> TaskOptions:
        repeat_after: list[type[BaseException]] = []
        if (task.acks_late and task.reject_on_worker_lost) or getattr(task, "retry_on_worker_lost", False):
            repeat_after.append(ProcessDied)
        if task.acks_late and not getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout):
            repeat_after.append(TimeoutError)
        attempts = MAX_BLAMED if may_repeat(self._celery, task) else 1
        options: TaskOptions = {
            "name": valid_name(task.name),
            "queue": default_queue(self._celery, task),
            "retry": Retry(max_attempts=attempts, backoff="fixed", base=0, on=tuple(repeat_after)),
            "soft_timeout_error": exceptions.SoftTimeLimitExceeded,
        }
        if time_limit:
            options["timeout"] = time_limit
        if soft_time_limit:
            options["soft_timeout"] = soft_time_limit
        return options

    def _handler(self, task: Any) -> Callable[..., None]:
        def run_celery_task(*args: Any, **kwargs: Any) -> None:
            self._run(task, args, kwargs)

        return run_celery_task

    # ── an attempt ──

    def _run(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        context = current()
        if self._has_excess_attempts(task, context):
            raise RunAsLastAttempt
        message = from_task(args, kwargs, context.attachment)
        request = self._request(message, context)
        if context.attempt > context._envelope.extra_attempts + 1:
            request["delivery_info"]["redelivered"] = True
        try:
            request["args"], request["kwargs"], embed = decode_body(message, self._accept)
        except ContentDisallowed as error:
            advice = f"{task.name} was sent as {message.content_type}: add that to accept_content if you trust senders"
            self._fail(task, request, ContentDisallowed(advice), "accept_content", cause=error)
        request.update(embed)
        if self._discard(task, request, context):
            return
        _received_log.info("Task %s[%s] received", request.get("shadow") or task.name, request["id"])
        if signals.task_received.receivers:
            aliases = {"name": task.name, "task_name": task.name, "task_id": request["id"], "request_dict": request}
            signals.task_received.send(sender=self, request=Request(request, **aliases))
        if task.name not in self._tracers:
            self._tracers[task.name] = trace.build_tracer(task.name, task, hostname=self.hostname, app=self._celery)
        store_early = partial(self._store_retries_early, context)
        retries = broker.Retries(request["id"], request.get("retries") or 0, context.task_id, store_early)
        broker.retries.set(retries)
        has_time_limit = context._envelope.timeout or self._app.handlers[context.handler].timeout
        current_fence.set(Fence(lambda: self._app.store, context, request["id"], may_wait=not has_time_limit))
        try:
            info = self._tracers[task.name](request["id"], request["args"], request["kwargs"], request)[1]
        except exceptions.Reject as error:
            info = trace.TraceInfo(states.REJECTED, error)
        except Exception:  # the result backend has failed, but a broker would already have the retry
            if retries.sent:
                self._retry(context, message, retries.sent, None)
            raise
        finally:
            broker.retries.set(None)
            current_fence.set(None)
            for store_replacement in retries.replacements:
                store_replacement()
        state = states.SUCCESS if info is None else info.state
        if retries.sent:
            self._retry(context, message, retries.sent, info.retval if state == states.RETRY else None)
        if state == states.REJECTED:
            if info.retval.requeue and task.acks_late:
                attachment = as_redelivered(context.attachment, request["delivery_info"])
                raise RetryLater(0, attachment=attachment, extra_attempt=True) from info.retval
            self._fail(task, request, info.retval, "rejected")
        if state == states.FAILURE:
            _reported.set(True)
            raise Dead("failed") from info.retval

    def _has_excess_attempts(self, task: Any, context: Context) -> bool:
        """Return whether the store would run a task again after a crash, although the task lacks ``acks_late``.

        The attempts come from a sender with other settings, or from retries that preceded ``taskmq task retry``.
        """
        return (
            context.attempt < context._delivery.max_attempts
            and not may_repeat(self._celery, task)
            and self._app.store.capabilities.reruns
        )

    def _request(self, message: CeleryMessage, source: Context | TaskInfo) -> dict[str, Any]:
        """Return the fields of ``task.request`` that do not come from the message's body."""
        properties = message.properties
        task_id = broker.celery_id(source.id if isinstance(source, TaskInfo) else source.task_id, source.external_id)
        route = properties.get("delivery_info") or {"exchange": "", "routing_key": source.queue}
        return {
            "task": source.handler,
            **message.headers,
            "id": task_id,
            "root_id": message.headers.get("root_id") or task_id,
            "properties": properties,
            "reply_to": properties.get("reply_to"),
            "correlation_id": properties.get("correlation_id") or task_id,
            "hostname": self.hostname,
            "is_eager": False,
            "delivery_info": {"redelivered": False, **route, "priority": properties.get("priority")},
        }

    def _has_passed(self, expires: str | None) -> bool:
        return bool(expires and as_datetime(self._celery, expires) <= datetime.now(UTC))

    def _discard(self, task: Any, request: dict[str, Any], context: Context) -> bool:
        """Revoke a task that has expired, or whose id was revoked before this delivery.

        Also skip a task of which a copy was sent before its transaction committed.
        """
        substitute = None
        if request["properties"].get(transactions.PROPERTY):
            (substitute,) = self._app.store.get([transactions.substitute_id(context.task_id)])
        if substitute is not None and substitute.handler != control.MARKER:
            return True
        expired = self._has_passed(request.get("expires"))
        if substitute is None and not expired and not self._is_revoked(request, context):
            return False
        if reports_aborted(self._app):
            cancel_own_task(self._app.store, context.task_id)
            raise Defer(0)  # the task is now cancelled, and the aborted hook reports it
        self._announce_revoked(task, request, terminated=False)
        return True

    def _is_revoked(self, request: dict[str, Any], context: Context) -> bool:
        """Return whether the task's id has a marker. A task's first delivery in the id's first slot cannot have one."""
        task_id = request["id"]
        if request.get("retries") or (
            context.task_id != task_id.replace("-", "") and context.task_id != slot_id(task_id)
        ):
            return control.is_revoked(self._app, task_id)
        if context.epoch <= 1 or not control.is_revoked(self._app, task_id):
            return False
        (info,) = self._app.store.get([context.task_id])
        return info is None or not info.replays  # `taskmq task retry` overrides a revocation

    def _retry(
        self, context: Context, old: CeleryMessage, sent: list[tuple[CeleryMessage, Message]], reason: Any
    ) -> None:
        """Store the retries that a task has sent. The last one stays the same task unless it needs other options."""
        message, new = sent[-1]
        envelope, delivery = decode_envelope(new.body), context._delivery
        same_task = (
            reason is not None
            and delivery.max_attempts < MAX_ATTEMPTS
            and (new.handler, new.queue) == (context.handler, context.queue)
            and (new.partition is None or new.partition.code == context.partition)
            and (message.properties.get("priority") or 0) == (old.properties.get("priority") or 0)
            and list(message.headers["timelimit"]) == list(old.headers.get("timelimit") or message.headers["timelimit"])
        )
        for _, task in sent[:-1] if same_task else sent:
            broker.enqueue(self._app, self._as_successor(context, task))
        if same_task:
            due = 0.0 if new.run_after is None else new.run_after.us / 1e6 - datetime.now(UTC).timestamp()
            args, kwargs = decode_value(envelope.args), decode_value(envelope.kwargs)
            raise RetryLater(
                max(0.0, due), args=args, kwargs=kwargs, attachment=envelope.attachment, extra_attempt=True
            ) from (reason.exc if isinstance(reason.exc, BaseException) else reason)

    def _store_retries_early(self, context: Context, sent: list[tuple[CeleryMessage, Message]]) -> None:
        """Store the retries of a task that continues to run, and remove them from ``sent``.

        They wait for the task's end if a rollback would undo them, or if they may have to keep its position or its key.
        """
        if transactions.open_transaction(self._app) is not None or (context.partition or "").startswith("!"):
            return
        with suppress(OperationalError, TaskMQError):  # the handler tries again when the task has returned
            (info,) = self._app.store.get([context.task_id])
            while sent and (info is None or info.key is None):
                broker.enqueue(self._app, self._as_successor(context, sent[0][1]))
                del sent[0]

    def _as_successor(self, context: Context, retry: Message) -> Message:
        """Give a retry the running task's partition and limit. Remove any key, which the running task may hold."""
        partition, limit = retry.partition, retry.limit
        if partition is None and context.partition is not None:
            partition = Partition(context.partition)
        if limit is None:
            with suppress(TaskMQError):  # the worker may be unable to read tasks, which must not lose the retry
                (info,) = self._app.store.get([context.task_id])
                limit = None if info is None else info.limit
        return broker.without_key(replace(retry, partition=partition, limit=limit))

    def _fail(
        self, task: Any, request: dict[str, Any], error: Exception, reason: str, cause: Exception | None = None
    ) -> NoReturn:
        _reported.set(True)
        error.__cause__ = error.__cause__ or cause
        self._announce_failure(task, request, error)
        raise Dead(reason) from error

    # ── outcomes that bypass the tracer ──

    def _on_dead(self, context: Context, outcome: DeadOutcome) -> None:
        """Report a task whose process was killed or has died, or that could not be started."""
        task, error = self.tasks.get(context.handler), _error.get()
        if task is None or _reported.get():
            return
        envelope = context._envelope
        args, kwargs = decode_value(envelope.args), decode_value(envelope.kwargs)
        request = self._request_with_body(from_task(args, kwargs, envelope.attachment), context)
        if error is None and control.result_state(task, request["id"]) == states.FAILURE:
            return  # the attempt ran in a process that has since died, and the tracer has reported it there
        if isinstance(error, TimeoutError):
            time_limit = (request.get("timelimit") or [None])[0] or task.time_limit or self._celery.conf.task_time_limit
            error = exceptions.TimeLimitExceeded(time_limit)
        elif not isinstance(error, Exception) or isinstance(error, ProcessDied | Interrupted):
            error = exceptions.WorkerLostError(outcome.error)
        try:
            self._announce_failure(task, request, error)
        finally:
            close_django_connections()  # the result backend or a receiver may have opened one

    def _on_aborted(self, info: TaskInfo) -> None:
        """Report a task that was cancelled, has expired, was skipped, or was lost with its worker."""
        task = self.tasks.get(info.handler)
        if task is None:
            return
        request = self._request_with_body(from_task(info.args, info.kwargs, info.attachment), info)
        sent_as_once = info.max_attempts - (request.get("retries") or 0) <= 1
        if info.state is not TaskState.FAILED:
            was_running = bool(info.attempts) and info.attempts[-1].ended_at == info.finished_at
            self._announce_revoked(task, request, terminated=was_running, expired=info.state is TaskState.EXPIRED)
        elif info.error == DIED and may_repeat(self._celery, task) and sent_as_once and info.replays < MAX_BLAMED:
            retry_tasks(self._app.store, [info.id])  # the sender did not have the task's code, and so not its acks_late
        else:
            self._announce_failure(task, request, exceptions.WorkerLostError(info.error))

    def _request_with_body(self, message: CeleryMessage, source: Context | TaskInfo) -> dict[str, Any]:
        request = self._request(message, source)
        try:
            request["args"], request["kwargs"], embed = decode_body(message, self._accept)
        except Exception:  # the result backend needs the outcome even if the body is unreadable
            return request
        return request | embed

    def _announce_revoked(self, task: Any, fields: dict[str, Any], *, terminated: bool, expired: bool = False) -> None:
        request = Request(fields)
        expired = expired or self._has_passed(request.expires)
        reason = "terminated" if terminated else "expired" if expired else "revoked"
        task.backend.mark_as_revoked(request.id, reason, request=request, store_result=_stores_errors(task, request))
        signals.task_revoked.send(task, request=request, terminated=terminated, signum=None, expired=expired)

    def _announce_failure(self, task: Any, fields: dict[str, Any], error: BaseException) -> None:
        request = Request({"args": (), "kwargs": {}, **fields, "called_directly": False})
        if isinstance(error, exceptions.WorkerLostError) and control.result_state(task, request.id) == states.SUCCESS:
            return  # the worker was lost after the task had stored its result and sent its callbacks
        try:
            raise error
        except BaseException:
            info = ExceptionInfo()
            store_result = _stores_errors(task, request)
            task.backend.mark_as_failure(request.id, error, info.traceback, request=request, store_result=store_result)
        if isinstance(error, exceptions.TimeLimitExceeded):
            task.on_failure(error, request.id, request.args, request.kwargs, info)
            task.after_return(states.FAILURE, error, request.id, request.args, request.kwargs, None)
        call = {"args": request.args, "kwargs": request.kwargs}
        signals.task_failure.send(task, task_id=request.id, exception=error, traceback=info.tb, einfo=info, **call)


def _stores_errors(task: Any, request: Any) -> bool:
    return bool(task.store_errors_even_if_ignored or not (request.ignore_result or task.ignore_result))
