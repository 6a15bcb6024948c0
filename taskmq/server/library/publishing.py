"""Publishing for programs of the library, whose messages the store would take as they are."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from taskmq import codec
from taskmq.durations import TEN_YEARS
from taskmq.errors import IdempotencyConflict, InvalidArgument, QueueFull
from taskmq.ids import is_step
from taskmq.message import Message
from taskmq.names import check_id, check_int, check_key, check_name, check_priority
from taskmq.options import MAX_TAGS, YEAR, check_labels, check_timeout
from taskmq.policy.retry import MAX_ATTEMPTS
from taskmq.server.database.queues import QueueRecord
from taskmq.server.errors import ApiError, as_api_error, too_large
from taskmq.server.http.endpoint import Call, Reply
from taskmq.server.http.routes.submit import SUBMIT, handlers_of
from taskmq.server.http.submissions import EXTRAS
from taskmq.server.library.answers import answer
from taskmq.server.library.names import queue_of
from taskmq.server.workers.session import policy_of
from taskmq.transport import keyed
from taskmq.transport.base import Publish, Receipt
from taskmq.transport.serving import QuotaReached
from taskmq.wire import strict, verbs

_OURS = {name: getattr(codec.Envelope(), name) for name in ("tick", "places", "returned", "misfit")}
"""Of an envelope: what only schedules, workflows and workers write."""


async def publish(call: Call) -> Reply:
    """Store messages, all or none."""
    messages: Sequence[Message] = call.body.messages
    check_int("the number of messages", len(messages), 1, verbs.MOST)
    for message in messages:
        check_message(message, call.node.settings.max_payload)
    queues = {name: await queue_of(call, name, SUBMIT) for name in {message.queue for message in messages}}
    return await call.submit(len(messages), _publish, call, messages, queues)


def _publish(call: Call, messages: Sequence[Message], queues: dict[str, QueueRecord]) -> Reply:
    node, store = call.node, call.node.store_of(call.identity)
    stored = [replace(message, queue=queues[message.queue].queue_id) for message in messages]
    names = {record.queue_id: name for name, record in queues.items()}
    try:
        receipts = keyed.publish(store, stored, lambda batch: store.publish(Publish(messages=batch)))
    except QuotaReached:  # the application's, and of no queue
        raise
    except QueueFull as full:
        if not full.max_queued:  # one was deleted a moment ago; its name may be another's by now
            for record in queues.values():
                node.forget(record)
        refusal = as_api_error(full)
        raise _named(refusal, full, names, {"queue": names.get(full.queue, full.queue)}) from None
    except IdempotencyConflict as conflict:
        details = {"holders": dict(conflict.holders), "differs": list(conflict.differs)}
        raise _named(as_api_error(conflict), conflict, names, details) from None
    _tell(call, stored, receipts)
    return answer(receipts)


def _tell(call: Call, stored: Sequence[Message], receipts: Iterable[Receipt]) -> None:
    fresh = [message for message, receipt in zip(stored, receipts, strict=True) if not receipt.duplicate]
    for queue_id in {message.queue for message in fresh}:
        handlers = handlers_of(message for message in fresh if message.queue == queue_id)
        call.node.claims.arrived(call.identity.environment_id, queue_id, handlers)
    call.node.metrics.submitted.inc(len(fresh))


def _named(refusal: ApiError, error: Exception, names: dict[str, str], details: dict[str, Any]) -> ApiError:
    """The store's refusal in the library's words, with the names of queues, which have ids there."""
    refusal.message = str(error)
    for queue_id, name in names.items():
        refusal.message = refusal.message.replace(queue_id, name)
    refusal.details |= details
    return refusal


def check_message(message: Message, max_payload: int) -> None:
    """Raise for what the library would not have made: it checks its options, and others may speak for it."""
    if is_step(check_id(message.id)) or message.content is not None or message.bare_content is not None:
        raise InvalidArgument("a task is published with an id and content of its own")
    check_name("queue", message.queue)
    check_name("handler", message.handler)
    if message.version:
        check_name("version", message.version)
    check_priority(message.priority)
    check_int("max_attempts", message.max_attempts, 1, MAX_ATTEMPTS)
    if message.key is not None:
        check_key("key", message.key)
    if message.key_until not in ("retention", "finished"):
        raise InvalidArgument(f"key_until {message.key_until!r:.60} is unknown")
    for name in ("key_ttl", "retention"):
        value = getattr(message, name)
        if value is not None:
            check_int(name, value, 0, round(YEAR * 1e6))
    for name in ("run_after", "expires", "deadline"):
        moment = getattr(message, name)
        if moment is not None and moment.relative:
            check_int(name, moment.us, 0, round(TEN_YEARS * 1e6))
        elif moment is not None:
            check_int(name, moment.us, 0, 2**53)
    _check_body(message, max_payload)


def _check_body(message: Message, max_payload: int) -> None:
    sent = strict.loads(message.body)
    envelope = codec.decode(message.body)
    if not isinstance(sent.get("args", []), list) or not isinstance(sent.get("kwargs", {}), dict):
        raise InvalidArgument("the arguments are no list and object")
    if len(envelope.args) + len(envelope.kwargs) > max_payload:
        raise too_large("payload", max_payload, "payload")
    if any(getattr(envelope, name) != default for name, default in _OURS.items()) or EXTRAS in envelope.headers:
        raise InvalidArgument(f"only a server writes {', '.join(_OURS)} and the header {EXTRAS} of a task")
    if tuple(envelope.tags) != message.tags or len(message.tags) > MAX_TAGS:
        raise InvalidArgument(f"the task has other tags than its message, or more than {MAX_TAGS}")
    for tag in message.tags:
        check_key("tag", tag)
    check_labels(msgspec.structs.asdict(envelope))
    if envelope.timeout is not None:
        check_timeout(envelope.timeout / 1e6)
    policy_of(envelope.retry)
