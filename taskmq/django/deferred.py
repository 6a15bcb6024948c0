"""Enqueue after the commit, for stores that cannot join Django's transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, TypeVar

from taskmq._actions import early_start
from taskmq._actions.endings import cancel_tasks
from taskmq._long_tasks.messages import Outgoing, check_sendable
from taskmq._long_tasks.transactions import Transaction
from taskmq._utils.durations import Duration
from taskmq._workflows.runtime import ROOT
from taskmq.django.mapping import info_of_message
from taskmq.django.testing import in_own_savepoint, in_test_case
from taskmq.errors import TaskMQError, TaskNotFound, TransportError
from taskmq.handle import Handle
from taskmq.message import Message
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Store
from taskmq.transport.checkpoints import joining_of

R = TypeVar("R")
Freed = tuple[str, str | None]
"""A queue in which a change makes room, and the idempotency key that it frees, if any."""


class Deferred:
    """An ``on_commit`` callback that runs at most once. ``messages`` are the tasks that it will enqueue."""

    def __init__(self, connection: Any, action: Callable[[], object], messages: Sequence[Message]) -> None:
        self._connection = connection
        self._action = action
        self.messages = {message.id: message for message in messages}
        self.purged_ids: set[str] = set()
        """The messages that the transaction has purged again. This is known only at the commit."""
        self.freed: set[Freed] = set()
        self.done = False

    @property
    def pending(self) -> bool:
        """Return whether the transaction has neither committed nor rolled back."""
        return not self.done and self in _pending_callbacks(self._connection)

    def __call__(self) -> None:
        """Run the action, unless it has run."""
        if not self.done:
            self.done = True
            self._action()


class FollowedApp(Protocol):
    """The members of ``DjangoApp`` that its handles use."""

    @property
    def store(self) -> Store: ...

    def _transaction(self) -> Transaction | None: ...

    def _defers_changes(self) -> bool: ...

    def _after_commit(self, action: Callable[[], object], freed: Iterable[Freed] = ()) -> None: ...


class DjangoHandle(Handle[R]):
    """A handle whose messages and changes exist only if Django's current transaction commits (see controls.py)."""

    __slots__ = ("_app",)
    _app: FollowedApp

    def cancel(self) -> TaskState:
        """Cancel the task, after the commit if a change has to wait for it."""
        if not self._app._defers_changes():
            return super().cancel()
        task = self._committed_task("cancel")
        self._app._after_commit(partial(cancel_tasks, self._app.store, [self.id]), [(task.queue, task.key)])
        return task.state if task.state.terminal or task.state is TaskState.RUNNING else TaskState.CANCELLED

    def run_now(self) -> bool:
        """Make the task due, after the commit if a change has to wait for it."""
        if not self._app._defers_changes():
            return super().run_now()
        if is_delayed := self.state() in (TaskState.SCHEDULED, TaskState.RETRYING):
            self._app._after_commit(partial(early_start.run_now, self._app.store, [self.id]))
        return is_delayed

    def retry(
        self, *, start_over: bool = False, from_checkpoint: str | None = None, try_again: Sequence[str] = ()
    ) -> bool:
        """Enqueue a FAILED task again, after the commit if a change has to wait for it."""
        retry = partial(super().retry, start_over=start_over, from_checkpoint=from_checkpoint, try_again=try_again)
        if not self._app._defers_changes():
            return retry()
        task = self._store.get([self.id])[0]
        if has_failed := task is not None and task.state is TaskState.FAILED:
            self._app._after_commit(retry)
        return has_failed

    def _committed_task(self, action: str) -> TaskInfo:
        task = self.info()
        if self._app.store.get([self.id]) == [None]:
            raise uncommitted_error(self.id, action)
        return task

    def _send(self, outgoing: Outgoing, connection: Any) -> None:
        transaction = self._app._transaction() if connection is None else None
        if transaction is None:
            super()._send(outgoing, connection)
        elif transaction.connection is not None:
            super()._send(outgoing, transaction.connection)
            transaction.follow(self._deliver_outbox, bool)
        else:
            check_sendable(self._store, self.info(), outgoing, self._defaults)
            transaction.follow(partial(super()._send, outgoing, None), bool)

    def _deliver_outbox(self) -> None:
        with suppress(TransportError):  # the message is committed, so maintenance delivers it
            joining_of(self._store, "send()").deliver_outbox()


class DeferredHandle(DjangoHandle[R]):
    """The handle of a task that is enqueued when a transaction commits."""

    __slots__ = ("deferred",)
    deferred: Deferred

    def info(self) -> TaskInfo:
        """Return the task's current state, which is QUEUED until the commit. Raises TaskNotFound after a rollback."""
        return info_of_message(self.deferred.messages[self.id]) if self.deferred.pending else super().info()

    def steps(self) -> Iterator[TaskInfo]:
        """Return the steps of a workflow in order. Until the commit, they are all QUEUED."""
        if not self.deferred.pending:
            return super().steps()
        root, *steps = self.deferred.messages.values()
        return map(info_of_message, steps if root.id == self.id and root.handler == ROOT else ())

    def cancel(self) -> TaskState:
        """Cancel the task. Raises TaskMQError before the commit."""
        self._require_commit("cancel")
        return super().cancel()

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the result. Raises TaskMQError before the commit."""
        self._require_commit("wait for")
        return super().result(timeout)

    async def aresult(self, timeout: Duration | None = None) -> R:  # noqa: ASYNC109  # same signature as result()
        """Wait for the result in a coroutine. Raises TaskMQError before the commit."""
        self._require_commit("wait for")
        return await super().aresult(timeout)

    def _require_commit(self, action: str) -> None:
        if self.deferred.pending:
            raise uncommitted_error(self.id, action)
        if not self.deferred.done:
            raise TaskNotFound(f"task {self.id} does not exist: the transaction that enqueued it did not commit")


def uncommitted_error(task_id: str, action: str = "wait for") -> TaskMQError:
    """Return the error for an action that needs the task's transaction to commit first."""
    return TaskMQError(
        f"cannot {action} task {task_id} before the current transaction commits: do that after the atomic() block"
    )


def must_defer(connection: Any) -> bool:
    """Return whether this connection is in a transaction. The one that wraps a ``TestCase`` does not count."""
    return bool(connection.in_atomic_block) and (not in_test_case(connection) or in_own_savepoint(connection))


def after_commit(connection: Any, action: Callable[[], object], messages: Sequence[Message] = ()) -> Deferred:
    """Run ``action`` when the connection's transaction commits, and never if it is rolled back."""
    deferred = Deferred(connection, action, messages)
    connection.on_commit(deferred)
    if in_test_case(connection) and _run_after_release not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _run_after_release)  # execute_wrapper() blocks pop from the end
    return deferred


def find_deferred(connection: Any, task_id: str) -> Deferred | None:
    """Return the callback that will enqueue this task when the connection's transaction commits."""
    return next((deferred for deferred in _pending_callbacks(connection) if task_id in deferred.messages), None)


def frees_room(connection: Any, messages: Sequence[Message]) -> bool:
    """Return whether a change that waits for the commit makes room in the queue of one of the messages."""
    queues = {message.queue for message in messages}
    return any(queue in queues for deferred in _pending_callbacks(connection) for queue, _ in deferred.freed)


def frees_any_key(connection: Any) -> bool:
    """Return whether a change that waits for the commit frees an idempotency key."""
    return any(key is not None for deferred in _pending_callbacks(connection) for _, key in deferred.freed)


def frees_key(connection: Any, message: Message) -> bool:
    """Return whether a change that waits for the commit frees the message's idempotency key."""
    return message.key is not None and any(
        (message.queue, message.key) in deferred.freed for deferred in _pending_callbacks(connection)
    )


def pending_messages(connection: Any) -> Iterator[Message]:
    """Yield the messages that will be enqueued when the connection's transaction commits."""
    purged_ids: set[str] = set()
    for deferred in _pending_callbacks(connection):
        if isinstance(deferred, _Purge):
            purged_ids |= deferred.purged_ids
        yield from (message for message in deferred.messages.values() if message.id not in purged_ids)


class _Purge(Deferred):
    """A callback that runs before all others, and tells them which of their messages the transaction has purged."""


def purge_pending(connection: Any, task_ids: set[str]) -> None:
    """Keep these pending messages from being enqueued, unless the current savepoint is rolled back."""
    callbacks = list(_pending_callbacks(connection))

    def announce() -> None:
        for deferred in callbacks:
            deferred.purged_ids |= task_ids

    purge = _Purge(connection, announce, ())
    purge.purged_ids = task_ids
    connection.on_commit(purge)
    connection.run_on_commit.insert(0, connection.run_on_commit.pop())


def _pending_callbacks(connection: Any) -> Iterator[Deferred]:
    return (
        callback for _, callback, *_ in connection.run_on_commit if isinstance(callback, Deferred) and not callback.done
    )


def _run_after_release(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    """In a ``TestCase``, treat the end of the outermost ``atomic()`` block of the code under test as a commit."""
    result, connection = execute(sql, params, many, context), context["connection"]
    if str(sql).startswith("RELEASE SAVEPOINT") and not must_defer(connection):
        for deferred in list(_pending_callbacks(connection)):
            deferred()
    return result
