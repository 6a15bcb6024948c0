"""Explain why a server's WebSocket and polling workers do not claim a task although they have its handler."""

from __future__ import annotations

from collections.abc import Sequence

from taskmq._utils.handler_versions import NEEDS_ARGUMENTS, api_version, fits_payload
from taskmq.state import TaskInfo
from taskmq.transport.base import WorkerInfo


def can_claim(worker: WorkerInfo, task: TaskInfo) -> bool:
    """Return whether a worker that has a task's handler also takes its version, its arguments and its limit."""
    return _takes_version(worker, task) and (task.limit is None or worker.takes_limited_tasks)


def _takes_version(worker: WorkerInfo, task: TaskInfo) -> bool:
    version = task.version or ("" if fits_payload(task.args, task.kwargs, task.attachment) else NEEDS_ARGUMENTS)
    return not worker.handler_versions or (task.handler, version) in worker.handler_versions


def why_unclaimable(task: TaskInfo, workers: Sequence[WorkerInfo]) -> tuple[str, str]:
    """Return the explanation and the rule for a task that none of these workers can claim."""
    if any(_takes_version(worker, task) for worker in workers):
        advice = 'start a worker that sends "resource_keys": true, or run taskmq worker'
        return f"the workers of {task.handler} take no task that has a limit: {advice}", "no_resource_keys"
    version = api_version(task.version)
    if any((task.handler, version) in worker.handler_versions for worker in workers):
        advice = 'start one whose capability has "arguments": true, or taskmq worker'
        return (
            f"the workers of {task.handler} take one payload, which cannot hold its arguments: {advice}",
            "payload_only",
        )
    return f"no worker of its queue has version {version} of the handler {task.handler}", "handler_unknown"
