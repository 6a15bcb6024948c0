"""Explain why a task cannot start, as machine-readable rules. An empty list means that the task is eligible.

The rules are those of ``taskmq.why``. Their texts here contain no names, because the store knows a queue only by its
id. The rules about workers use the server's own sessions.
"""

from __future__ import annotations

import time
from typing import Any

from taskmq._diagnostics.explain import reasons
from taskmq._protocol.times import format_time
from taskmq._utils.text import counted
from taskmq._utils.validation import covers
from taskmq._workflows.runtime import waits_for
from taskmq.server.authorization import Authorizer
from taskmq.server.database.sessions import active
from taskmq.server.http.serializers import is_reserved
from taskmq.server.permissions import Identity
from taskmq.server.resources import Resources
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.server_store import ServingStore

Holds = list[dict[str, Any]]
RULES = {
    "message": ("not_due", "it waits for a message"),
    "child": ("not_due", "it waits for its children"),
    "sleep": ("not_due", "it sleeps"),
    "not_due": ("not_due", "it is not due yet"),
    "paused": ("paused", "its queue is paused"),
    "max_running": ("max_running", "its queue is running {}, which is its limit"),
    "start_rate": ("start_rate", "its queue has reached its rate limit"),
    "partition_paused": ("partition_held", "its partition is paused"),
    "partition_held": ("partition_held", "its partition is held by a dead task"),
    "partition_busy": ("partition_held", "a worker holds its ordered partition"),
    "partition_full": ("partition_held", "its partition is running {}, which is its limit"),
    "partition_blocked": ("partition_blocked", "a retry or defer blocks its partition"),
    "behind": ("behind", "other tasks of its ordered partition are ahead of it"),
    "resource_key": ("resource_key", "its resource key is running {}"),
    "resource_rate": ("resource_rate", "its resource key has reached its rate limit"),
    "application_max_running": ("application_max_running", "its application is running {}, which is its quota"),
    "application_start_rate": ("application_start_rate", "its application has reached its start rate quota"),
}
"""The API name and text of each rule, in response order."""


def holds(resources: Resources, identity: Identity, info: TaskInfo) -> Holds:
    """Return every rule that blocks a task. Blocking."""
    store = resources.stores.of(identity.environment_id)
    if info.state is TaskState.RUNNING:
        return (
            [_hold("reserved", "a worker has reserved it but not started it", info.lease_until)]
            if is_reserved(info)
            else []
        )
    if info.state is TaskState.WAITING:
        readable = Authorizer(identity, store).may_read_workflow(info)
        return [_hold("steps", waits_for(store, info) if readable else "it waits for other steps of its workflow")]
    reasons_by_rule = {reason.rule: reason for reason in reasons(store, info)}
    blocking = [
        _hold(name, text.format(counted(reasons_by_rule[rule].running, "task")), reasons_by_rule[rule].until)
        for rule, (name, text) in RULES.items()
        if rule in reasons_by_rule
    ]
    return blocking + _of_workers(resources, store, identity, info)


def _of_workers(resources: Resources, store: ServingStore, identity: Identity, info: TaskInfo) -> Holds:
    """Return a rule if no live worker has the handler. Protocol workers, library workers and push targets count."""
    library_workers = [
        worker
        for worker in store.workers()
        if covers(worker.queues, info.queue) and (worker.pool != "server" or not worker.handlers)
    ]
    if any(not worker.handlers or info.handler in worker.handlers for worker in library_workers):
        return []
    with resources.database.read() as connection:
        since = time.time_ns() // 1000 - 60_000_000
        sessions = active(connection, identity.environment_id, since)
    if not sessions and not library_workers:
        return [_hold("no_worker", "no worker is connected")]
    if not info.version:
        return [_hold("handler_unknown", "an App has enqueued the task: start taskmq worker with its handler")]
    pair = [info.handler, info.version]
    if not any(pair in session.info.get("capabilities", ()) for session in sessions):
        return [_hold("handler_unknown", "no connected worker has its handler and version")]
    return []


def _hold(rule: str, text: str, until: int | None = None) -> dict[str, Any]:
    fields = {"rule": rule, "text": text}
    return fields if until is None else {**fields, "until": format_time(until)}
