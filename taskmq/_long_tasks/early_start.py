"""Run delayed tasks now."""

from __future__ import annotations

from collections.abc import Sequence

from taskmq.policy.checkpoints import awaited_keys
from taskmq.state import TaskState
from taskmq.transport.base import Store
from taskmq.transport.checkpoints import stored_values
from taskmq.transport.delays import can_end_delays, end_delays
from taskmq.transport.traits import traits_of


def run_now(store: Store, task_ids: Sequence[str]) -> list[bool]:
    """Make delayed and retrying tasks due, and return whether each was such a task.

    A task that is suspended in ``sleep`` or ``receive`` is left unchanged, because it would only continue to wait.
    """
    if traits_of(store).skips_suspended_tasks:  # a server applies this rule, so its token need not read tasks
        return end_delays(store, task_ids)
    tasks = store.get(task_ids) if can_end_delays(store) else []
    delayed = [task for task in tasks if task is not None and task.state in (TaskState.SCHEDULED, TaskState.RETRYING)]
    values = stored_values(store, [task.id for task in delayed])
    chosen = [
        task.id for task, task_values in zip(delayed, values, strict=True) if not awaited_keys(task_values, task.epoch)
    ]
    ended = {task_id for task_id, done in zip(chosen, end_delays(store, chosen), strict=True) if done}
    return [task_id in ended for task_id in task_ids]
