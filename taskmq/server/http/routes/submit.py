"""The route that submits one task."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from taskmq._protocol.tasks import Submit
from taskmq.errors import IdempotencyConflict, QueueFull
from taskmq.message import Message
from taskmq.server.authorization import SUBMIT, Scopes
from taskmq.server.database.queues import QueueRecord
from taskmq.server.errors import ApiError
from taskmq.server.http.digest import digest_for
from taskmq.server.http.endpoint import Call, Reply
from taskmq.server.http.submissions import Prepared, check_header_key, check_submission, prepare
from taskmq.state import TaskInfo
from taskmq.transport import idempotency
from taskmq.transport.base import Publish
from taskmq.transport.server_store import Keyed, ServingStore


async def queue_of(call: Call, body: Any, scopes: Scopes) -> QueueRecord:
    """Return the queue that a body names and check the scopes. Raise NOT_FOUND or PERMISSION_DENIED."""
    queue_id = None if body.queue_id is UNSET else body.queue_id
    name = None if body.queue is UNSET else body.queue
    queue = await call.node.queue(call.identity.environment_id, queue_id=queue_id, name=name)
    call.access.check_queue(scopes, queue.queue_id)
    return queue


async def submit(call: Call) -> Reply:
    """Submit one task."""
    body: Submit = call.body
    key = check_header_key(call.header(b"idempotency-key"))
    check_submission(body)
    queue = await queue_of(call, body, SUBMIT)
    try:
        return await call.submit(1, _submit, call, queue, key)
    except QueueFull as full:
        if full.max_queued:
            raise
        # The queue was just deleted, and its name may now belong to another.
        call.node.forget(queue)
        return await call.submit(1, _submit, call, await queue_of(call, body, SUBMIT), key)


def _submit(call: Call, queue: QueueRecord, key: str) -> Reply:
    node, store = call.node, call.node.store_of(call.identity)
    prepared = prepare(call.body, call.fields, queue, key, store.now(), node.settings.max_payload)
    duplicate, task_id = _publish_one(store, prepared)
    return accepted(call, queue.queue_id, task_id, duplicate, handlers_of([prepared.message]))


def handlers_of(messages: Iterable[Message]) -> set[tuple[str, str]]:
    """Return the handlers and versions of these messages. A worker needs one of them to claim any of the tasks."""
    return {(message.handler, message.version or "") for message in messages}


def accepted(
    call: Call,
    queue_id: str,
    task_id: str,
    duplicate: bool,
    handlers: Collection[tuple[str, str]] = (),
    *,
    sent: bool = True,
) -> Reply:
    """Return the response for a task that was enqueued, or whose key was known. Blocking.

    ``sent`` is False if the task's content does not come from this request.
    """
    node = call.node
    if not duplicate:
        node.claims.arrived(call.identity.environment_id, queue_id, handlers)
    info = node.store_of(call.identity).get([task_id])[0]
    if info is None:  # the key has outlived the task's record
        details = {"task_id": task_id}
        raise ApiError("IDEMPOTENCY_CONFLICT", "the key belongs to a task whose record is gone", details=details)
    call.access.check_queue(SUBMIT, info.queue, "the queue of the existing task")
    (data,) = call.task_objects([info], sent=sent)
    if duplicate:
        return Reply(data, 200, {"Idempotency-Replayed": "true"}).encoded()
    node.metrics.submitted.inc()
    return Reply(data, 201, {"Location": f"/v1/tasks/{task_id}"}).encoded()


def _publish_one(store: ServingStore, prepared: Prepared) -> tuple[bool, str]:
    """Store a submission, and return whether its key already existed and the task's id. Raise if it is rejected."""
    message = prepared.message
    assert message.key is not None
    while True:
        if prepared.too_late is None:
            with suppress(IdempotencyConflict):  # ``same_content`` decides whether the conflict is real
                (receipt,) = store.publish(Publish(messages=[message]))
                return receipt.duplicate, receipt.id
        holder = store.keyed(message.queue, [message.key]).get(message.key)
        if holder is not None:
            return True, same_content(store, prepared, holder)
        if prepared.too_late is not None:
            raise prepared.too_late


def same_content(store: ServingStore, prepared: Prepared, holder: Keyed) -> str:
    """Return the id of the task that holds the key. Raise IdempotencyConflict if more than the timeout differs."""
    message = prepared.message
    if holder.digest not in message.digests():
        (task,) = store.get([holder.task_id])
        timeout = None if task is None or task.timeout is None else task.timeout // 1000
        like = replace(message, content=digest_for(prepared.fields, timeout))
        if like.digest() != holder.digest:
            raise conflict(message, holder.task_id, task)
    return holder.task_id


def conflict(message: Message, holder: str, task: TaskInfo | Message | None) -> IdempotencyConflict:
    """Return the error that lists the differences from the task that holds the message's key."""
    error = idempotency.refusal([(message, holder)])
    idempotency.explain(error, message, holder, task)
    return error
