"""Routes that send a message to a long task and list its checkpoints."""

from __future__ import annotations

from typing import Any

from taskmq._handlers import messages
from taskmq._protocol.times import format_time
from taskmq._utils.validation import check_text
from taskmq.errors import InvalidArgument, PayloadTooLarge, TaskNotFound
from taskmq.policy.checkpoints import MAX_NAME_BYTES
from taskmq.server.authorization import READ, SEND
from taskmq.server.errors import invalid, not_found, too_large
from taskmq.server.http.endpoint import Call, Reply
from taskmq.server.http.routes.tasks import find
from taskmq.state import Checkpoint


async def send(call: Call) -> Reply:
    """Deliver a message to a task."""
    name = call.body.name
    try:
        check_text("the name", name, MAX_NAME_BYTES)
    except InvalidArgument as error:
        raise invalid(str(error), "name") from None
    info = await find(call, SEND)
    try:
        is_new = await call.on_thread(messages.send, call.node.store_of(call.identity), info.id, name, call.body.value)
    except PayloadTooLarge as error:
        raise too_large("value", error.limit, "value") from None
    except TaskNotFound:
        raise not_found("there is no such task") from None
    call.node.claims.wake(call.identity.environment_id, info.queue)
    return Reply({"task_id": info.id, "name": name, "duplicate": not is_new})


async def list_checkpoints(call: Call) -> Reply:
    """Return a task's checkpoints, cursors, sleeps and messages."""
    info = await find(call, READ)

    def work() -> Reply:
        found = messages.list_checkpoints(call.node.store_of(call.identity), info)
        return Reply({"items": [_shown(one) for one in found]}).encoded()

    return await call.on_thread(work)


def _shown(one: Checkpoint) -> dict[str, Any]:
    shown = {"name": one.name, "kind": one.kind, "value": one.value, "waiting": one.waiting}
    return shown if one.until is None else {**shown, "until": format_time(one.until)}
