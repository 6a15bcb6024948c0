"""Keep a debounced task from running after a later call of its key has (model.md §7).

The key's ordered partition normally ensures that. A task can still be overtaken if an operator retries it, or if a
cancellation has freed the key for a call with a higher priority.
"""

from __future__ import annotations

import logging

from taskmq._actions.endings import cancel_own_task
from taskmq._long_tasks.runtime import Runtime
from taskmq.control import task_query
from taskmq.errors import TaskMQError
from taskmq.message import Delivery
from taskmq.outcome import Defer
from taskmq.state import TaskInfo, TaskState

log = logging.getLogger("taskmq.worker")


def cancel_if_superseded(runtime: Runtime, delivery: Delivery) -> Defer | None:
    """Cancel a task and return its outcome if a later task of its debounce key has started. Otherwise return None."""
    try:
        store = runtime.store()
        (task,) = store.get([delivery.id])
        if task is None or task.debounce is None:
            return None
        since = TaskInfo.when(task.created_at)
        tasks = task_query(store, queue=task.queue, partition=task.partition, handler=task.handler, since=since)
        newer = next((other for other in tasks if _supersedes(other, task)), None)
        if newer is None:
            return None
        outcome = cancel_own_task(store, task.id)
    except TaskMQError as error:
        log.warning("task %s runs, although later calls of its debounce key are unknown: %s", delivery.id, error)
        return None
    log.warning("task %s (%s) is cancelled, because task %s has run with newer data", task.id, task.handler, newer.id)
    return outcome


def _supersedes(other: TaskInfo, task: TaskInfo) -> bool:
    has_run = other.state is TaskState.SUCCEEDED or bool(other.attempts)
    return other.debounce == task.debounce and (other.created_at, other.id) > (task.created_at, task.id) and has_run
