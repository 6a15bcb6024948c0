"""Whatever waits for long is named by ``why`` or ``doctor``, with its true cause.

The run asks about every unfinished task once the workers have been idle for a while. A cause is true if the operator's
own knowledge, or the record of the task that it names, confirms it.
"""

import re
from collections.abc import Iterator

from taskmq import TaskInfo, TaskState
from tests.system.simulation.application import UNSERVED_QUEUE
from tests.system.simulation.history import History, seconds_of, spec_name

_TASK_ID = re.compile(r"\b[0-9a-f]{32}\b")


def a_long_wait_has_a_named_cause(history: History) -> Iterator[str]:
    for item in history.observed("why"):
        text, findings, records = item.value
        task = records[item.subject]
        if not _is_true_cause(history, task, text, records, item.time) and task.id not in findings:
            yield f"{task.id} ({task.handler}) is {task.state} although workers are idle, and why says: {text}"


def _is_true_cause(history: History, task: TaskInfo, text: str, records: dict[str, TaskInfo], now: float) -> bool:
    named_tasks = [records[task_id] for task_id in _TASK_ID.findall(text) if task_id in records and task_id != task.id]
    neighbours = [other for other in records.values() if (other.queue, other.partition) == (task.queue, task.partition)]
    unfinished_neighbours = [other for other in neighbours if not other.state.terminal and other is not task]
    releases = [worker.release for worker in history.workers.values() if worker.started_at <= now < worker.ended_at]

    def is_paused(kind: str, name: str | None) -> bool:
        return any(
            (item.kind, item.target) == (kind, name) and item.start <= now <= item.end for item in history.pauses
        )

    if task.state is TaskState.WAITING:
        workflow = (task.returned.workflow if task.returned else task.id)[:26]
        steps = [other for other in records.values() if other.id.startswith(workflow) and other is not task]
        return any(step.state is not TaskState.SUCCEEDED for step in steps) and "step" in text
    causes = {
        r"its queue \S+ is paused": is_paused("queue", task.queue),
        r"its (?:order|customer) \S+ is paused": is_paused("partition", task.partition)
        or is_paused("customer", task.customer or task.partition),
        r"its limit \S+ is paused by an operator": is_paused("limit", task.limit and task.limit.key),
        r"handler \S+ is paused": any(is_paused("handler", other.handler) for other in (task, *named_tasks)),
        r"held by the failed task": any(other.state is TaskState.FAILED for other in named_tasks),
        r"not due before": seconds_of(task.available_at) > now,
        r"waits for message": _awaits_message(history, task, now),
        r"waits for child|is behind task": any(not other.state.terminal for other in named_tasks),
        r"is blocked until|waits for the (steps|suspended task)": any(other.epoch for other in unfinished_neighbours),
        r"knows the handler": max(releases, default=1) == 1
        and any(other.handler == "new_work" for other in (task, *named_tasks)),
        r"no worker subscribes": task.queue == UNSERVED_QUEUE,
    }
    return any(is_true and re.search(pattern, text) for pattern, is_true in causes.items())


def _awaits_message(history: History, task: TaskInfo, now: float) -> bool:
    spec = history.specs[spec_name(task)] if spec_name(task) else None
    was_sent = any(item.time < now for item in history.observed("sent", spec_name(task)))
    return spec is not None and spec.has("SlowMessage") and not was_sent
