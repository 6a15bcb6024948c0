"""Cancel, retry, pause and purge inside ``atomic()``: the change is made only if the block commits.

These changes need a queue's lock, for which workers must never wait on a caller. On a database server they are
therefore made right after the commit. Each method checks its arguments and selects its tasks at the call, and returns
the result that the current state implies. A later enqueue that needs the freed key or room follows the change.
On SQLite, the store's view joins the transaction instead (joined.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import fields
from functools import partial
from types import EllipsisType
from typing import Any, Protocol

from taskmq._actions.limit_definitions import list_settings
from taskmq._actions.purges import WAITING, held_partitions
from taskmq._utils.durations import TEN_YEARS, Duration, microseconds
from taskmq._utils.validation import check_id
from taskmq._workflows import purge as purging
from taskmq.control import (
    DeadLetters,
    LimitControl,
    PartitionControl,
    QueueControl,
    TaskQuery,
    _target,
    task_query,
)
from taskmq.django.deferred import Freed
from taskmq.options import refuse_unknown
from taskmq.queue import Budget, Limit, Partition, QueueConfig, Rate
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Store
from taskmq.transport.queue_config import StoredConfig, change


class TransactionalApp(Protocol):
    """The members of ``DjangoApp`` that the controls use."""

    def _open_store(self) -> Store: ...

    def _defers_changes(self) -> bool:
        """Return whether a change must now wait for the commit of the current transaction."""
        ...

    def _after_commit(self, action: Callable[[], object], freed: Iterable[Freed] = ()) -> None:
        """Run the action after the commit of the current transaction, or now if changes need not wait."""
        ...

    def _purge_uncommitted(self, queue: str, partition: str | None) -> int:
        """Keep the current transaction's own tasks of a queue or partition from running, and return their number."""
        ...


class DjangoTaskQuery(TaskQuery):
    """A query whose changes follow the current transaction."""

    def __init__(self, app: TransactionalApp, query: TaskQuery) -> None:
        super().__init__(app._open_store, query._find, query._selects)
        self._app = app

    def cancel_all(self) -> int:
        if not self._app._defers_changes():
            return super().cancel_all()
        return self._select_now(lambda task: not task.state.terminal, TaskQuery.cancel_all, frees_tasks=True)

    def retry_all(self, queue: str | None = None, *, start_over: bool = False) -> int:
        if not self._app._defers_changes():
            return super().retry_all(queue, start_over=start_over)
        retry = partial(TaskQuery.retry_all, queue=_target(queue), start_over=start_over)
        return self._select_now(lambda task: task.state is TaskState.FAILED, retry)

    def purge_all(self) -> int:
        if not self._app._defers_changes():
            return super().purge_all()
        guard = purging.ResultGuard(self._store)

        def is_deletable(task: TaskInfo) -> bool:
            return task.state.terminal and (task.state is not TaskState.SUCCEEDED or guard.user_of(task) is None)

        # After the commit, this also deletes the tasks that an earlier call in the transaction has cancelled.
        task_ids, freed, deletable_count = set(), set(), 0
        for task in self:
            task_ids.add(task.id)
            if task.key is not None:
                freed.add((task.queue, task.key))
            deletable_count += is_deletable(task)
        self._app._after_commit(self._restricted_to(task_ids).purge_all, freed)
        return deletable_count

    def _select_now(
        self, selects: Callable[[TaskInfo], bool], action: Callable[[TaskQuery], object], *, frees_tasks: bool = False
    ) -> int:
        """Apply the action after the commit, but not to tasks that match only by then. Return the number of tasks."""
        task_ids, freed = set(), set()
        for task in filter(selects, self):
            task_ids.add(task.id)
            freed.add((task.queue, task.key))
        self._app._after_commit(partial(action, self._restricted_to(task_ids)), freed if frees_tasks else ())
        return len(task_ids)

    def _restricted_to(self, task_ids: Collection[str]) -> TaskQuery:
        return TaskQuery(self._source, self._find, lambda task: task.id in task_ids and self._selects(task))


def _purge_after_commit(app: TransactionalApp, queue: str, partition: str | None) -> int:
    return DjangoTaskQuery(
        app, task_query(app._open_store, queue=queue, partition=partition, state=WAITING)
    ).cancel_all()


class DjangoQueueControl(QueueControl):
    """Controls for one queue, which follow the current transaction."""

    def __init__(self, app: TransactionalApp, control: QueueControl) -> None:
        super().__init__(app._open_store, control.name)
        self._app = app

    def pause(self) -> None:
        self._app._after_commit(super().pause)

    def resume(self) -> None:
        self._app._after_commit(super().resume)

    def configure(self, /, **changes: Any) -> QueueConfig:
        if not self._app._defers_changes():
            return super().configure(**changes)
        refuse_unknown("queue setting", changes, (field.name for field in fields(QueueConfig)))
        config = change(StoredConfig(self.stats().config), changes).config
        freed = [(self.name, None)] if "max_queued" in changes else []
        self._app._after_commit(partial(super().configure, **changes), freed)
        return config

    def purge(self) -> int:
        count = _purge_after_commit(self._app, self.name, None) if self._app._defers_changes() else super().purge()
        return count + self._app._purge_uncommitted(self.name, None)

    def delete(self) -> None:
        self._app._after_commit(super().delete)


class DjangoPartitionControl(PartitionControl):
    """Controls for one partition, which follow the current transaction."""

    def __init__(self, app: TransactionalApp, control: PartitionControl) -> None:
        super().__init__(app._open_store, control.queue, control.code)
        self._app = app

    def pause(self) -> None:
        self._app._after_commit(super().pause)

    def resume(self) -> None:
        self._app._after_commit(super().resume)

    def configure(self, *, weight: int | None = None, max_running: int | EllipsisType | None = ...) -> bool:
        configure = partial(super().configure, weight=weight, max_running=max_running)
        if not self._app._defers_changes():
            return configure()
        Partition(self.code, weight, None if max_running is ... else max_running)  # validates the settings
        self._app._after_commit(configure)
        return self.info() is not None

    def reset(self) -> bool:
        """Remove the settings of ``configure``. If that follows the commit, return whether the partition exists."""
        if not self._app._defers_changes():
            return super().reset()
        self._app._after_commit(super().reset)
        return self.info() is not None

    def release(self) -> bool:
        if not self._app._defers_changes():
            return super().release()
        return self._if_held(super().release)

    def skip_head(self) -> bool:
        if not self._app._defers_changes():
            return super().skip_head()
        info = self.info()
        if can_skip := info is not None and not info.running and (info.held_by is not None or self._has_waiting()):
            self._app._after_commit(super().skip_head)
        return can_skip

    def purge(self) -> int:
        if not self._app._defers_changes():
            return super().purge() + self._app._purge_uncommitted(self.queue, self.code)
        count = _purge_after_commit(self._app, self.queue, self.code)
        for code in held_partitions(self._store, self.queue, self.code):
            order = PartitionControl(self._source, self.queue, code)
            DjangoPartitionControl(self._app, order)._if_held(order.skip_head)
        return count + self._app._purge_uncommitted(self.queue, self.code)

    def _has_waiting(self) -> bool:
        return any(task_query(self._source, queue=self.queue, partition=self.code, state=WAITING))

    def _if_held(self, action: Callable[[], object]) -> bool:
        """Return whether a failed task holds the partition. If so, run the action after the commit."""

        def is_held() -> bool:
            return (info := self.info()) is not None and info.held_by is not None

        if not is_held():
            return False
        self._app._after_commit(lambda: is_held() and action())
        return True


class DjangoDeadLetters(DeadLetters):
    """The failed tasks of one queue, whose changes follow the current transaction."""

    def __init__(self, app: TransactionalApp, queue: str) -> None:
        super().__init__(app._open_store, queue)
        self._app = app
        self._all = DjangoTaskQuery(app, self._all)

    def replay(self, *task_ids: str, queue: str | None = None, start_over: bool = False) -> list[bool]:
        if not self._app._defers_changes():
            return super().replay(*task_ids, queue=queue, start_over=start_over)
        tasks = self._store.get([check_id(task_id) for task_id in task_ids])
        self._app._after_commit(partial(super().replay, *task_ids, queue=_target(queue), start_over=start_over))
        return [task is not None and task.state is TaskState.FAILED for task in tasks]


class DjangoLimitControl(LimitControl):
    """Controls for one limit key, which follow the current transaction."""

    def __init__(self, app: TransactionalApp, control: LimitControl) -> None:
        super().__init__(app._open_store, control.key)
        self._app = app

    def pause(self, duration: Duration | None = None) -> None:
        if duration is not None:
            microseconds("pause duration", duration, 0.0, TEN_YEARS)  # reject it now, and not after the commit
        self._app._after_commit(partial(super().pause, duration))

    def configure(
        self, *, n: int | None = None, rate: Rate | str | None = None, budget: Budget | str | None = None
    ) -> None:
        Limit(self.key, n, rate, budget)  # validates the numbers
        self._app._after_commit(partial(super().configure, n=n, rate=rate, budget=budget))

    def reset(self) -> bool:
        was_set = any(setting[:2] == (self.key, "operator") for setting in list_settings(self._store))
        self._app._after_commit(super().reset)
        return was_set

    def resume(self) -> None:
        self._app._after_commit(super().resume)
