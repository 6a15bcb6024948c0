"""The route that submits a batch, with a separate result for each item.

Most submitted keys are new. The items are therefore stored without first looking up their keys: the store detects
conflicts in the transaction, and the holders are looked up only after a conflict. New tasks are not read back either.
They share one transaction, so one of them gives the timestamp of all, and their other fields are those that were sent.
Together, this saves a third of a batch's time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from taskmq._protocol.codes import MAX_BATCH
from taskmq.errors import IdempotencyConflict, QueueFull, TaskMQError
from taskmq.server.authorization import SUBMIT
from taskmq.server.database.queues import QueueRecord
from taskmq.server.errors import ApiError, as_api_error, too_large
from taskmq.server.http.endpoint import Call, Reply
from taskmq.server.http.requests import BatchItem, convert
from taskmq.server.http.routes.submit import conflict, handlers_of, queue_of, same_content
from taskmq.server.http.serializers import task_object
from taskmq.server.http.submissions import Prepared, accepted, check_batch_key, check_submission, prepare
from taskmq.server.resources import Lookup
from taskmq.transport.base import Publish
from taskmq.transport.server_store import Keyed, QuotaReached, ServingStore

Answers = list[dict[str, Any] | None]
Holders = Mapping[tuple[str, str], Keyed]
"""A mapping from (queue, key) to the task that holds the key."""


async def submit_batch(call: Call) -> Reply:
    """Store all valid items in one transaction."""
    if len(call.body.items) > MAX_BATCH:
        raise too_large("batch items", MAX_BATCH, "items")
    answers: Answers = [None] * len(call.body.items)
    wanted: dict[int, tuple[BatchItem, QueueRecord]] = {}
    queues: dict[tuple[Any, Any], QueueRecord] = {}
    for index, body in (await call.by_size(_validate, call.body.items, answers)).items():
        try:
            named = (body.queue_id, body.queue)
            if named not in queues:
                queues[named] = await queue_of(call, body, SUBMIT)
            wanted[index] = (body, queues[named])
        except ApiError as error:
            answers[index] = _error_item(error.at(f"items[{index}]"))
    if wanted:
        await call.submit(len(wanted), _submit, call, wanted, answers)
    for answer in answers:
        if answer is not None and "error" in answer:
            answer["error"]["request_id"] = call.request_id
    return await call.by_size(Reply({"items": answers}).encoded)


def _validate(items: list[Any], answers: Answers) -> dict[int, BatchItem]:
    """Return the valid items by index, and put the errors of the others into ``answers``."""
    valid = {}
    for index, fields in enumerate(items):
        try:
            body: BatchItem = convert(fields, BatchItem)
            check_batch_key(body.idempotency_key)
            check_submission(body)
            valid[index] = body
        except ApiError as error:
            answers[index] = _error_item(error.at(f"items[{index}]"))
    return valid


def _submit(call: Call, wanted: dict[int, tuple[BatchItem, QueueRecord]], answers: Answers) -> None:
    node, store, environment = call.node, call.node.store_of(call.identity), call.identity.environment_id
    now, most = store.now(), node.settings.max_payload
    prepared: dict[int, Prepared] = {}
    for index, (body, queue) in wanted.items():
        try:
            prepared[index] = prepare(body, call.body.items[index], queue, body.idempotency_key, now, most)
        except ApiError as error:
            answers[index] = _error_item(error.at(f"items[{index}]"))
    ids = _publish(store, prepared, answers)
    for index in prepared.keys() - ids.keys():  # drop the cached queue, which may have been deleted
        node.forget(wanted[index][1])
    fresh = [index for index, (_, duplicate) in ids.items() if not duplicate]
    for queue_id in {prepared[index].message.queue for index in fresh}:
        messages = [prepared[index].message for index in fresh]
        node.claims.arrived(environment, queue_id, handlers_of(m for m in messages if m.queue == queue_id))
    node.metrics.submitted.inc(len(fresh))
    first = store.get([ids[fresh[0]][0]])[0] if fresh else None
    records = {queue.queue_id: queue for _, queue in wanted.values()}
    if first is not None:
        lookup = Lookup(records, {}, {})
        for index in fresh:
            queue = wanted[index][1]
            info = accepted(prepared[index], first.created_at, queue.settings.aging_us)
            answers[index] = {"status": 201, "data": task_object(info, lookup, full=False)}
    _show(call, store, {index: ids[index] for index in ids if answers[index] is None}, answers)


def _show(call: Call, store: ServingStore, ids: dict[int, tuple[str, bool]], answers: Answers) -> None:
    """Fill in the results of these items from their tasks' current state."""
    if not ids:
        return
    infos = [info for info in store.get(sorted({task_id for task_id, _ in ids.values()})) if info is not None]
    shown = {data["task_id"]: data for data in call.task_objects(infos, full=False, sent=True)}
    for index, (task_id, duplicate) in ids.items():
        data = shown.get(task_id, {"task_id": task_id})
        answers[index] = {"status": 200 if duplicate else 201, "data": data}


def _publish(store: ServingStore, prepared: dict[int, Prepared], answers: Answers) -> dict[int, tuple[str, bool]]:
    """Store the new items in one transaction. Return each item's task id and whether its key already existed."""
    ids: dict[int, tuple[str, bool]] = {}
    holders: Holders = {}
    if any(item.too_late is not None for item in prepared.values()):
        holders = _holders(store, prepared)  # a repeat after the deadline still returns its task
    while True:
        first = _sort_out(store, prepared, holders, answers, ids)
        try:
            receipts = store.publish(Publish(messages=[prepared[index].message for index in first.values()]))
        except IdempotencyConflict:
            holders = _holders(store, prepared)  # find the keys that are held with different content
            continue
        except TaskMQError as error:
            api_error = as_api_error(error)
            # fail the whole batch, so that the client resends it
            if api_error.status >= 500 or isinstance(error, QuotaReached):
                raise
            # if a queue was just deleted, store the other queues' items
            gone = error.queue if isinstance(error, QueueFull) else None
            for index in _open(prepared, answers, ids):
                if gone in (None, prepared[index].message.queue):
                    answers[index] = _error_item(api_error)
            continue
        for index, receipt in zip(first.values(), receipts, strict=True):
            ids[index] = (receipt.id, receipt.duplicate)
        for index in _open(prepared, answers, ids):  # these repeat the keys of earlier items
            message = prepared[index].message
            leader = first[message.queue, message.key or ""]
            task_id, other = ids[leader][0], prepared[leader].message
            if set(other.digests()).isdisjoint(message.digests()):
                api_error = as_api_error(conflict(message, task_id, other))
                answers[index] = _error_item(api_error.at(f"items[{index}]"))
            else:
                ids[index] = (task_id, True)
        return ids


def _open(prepared: Mapping[int, Prepared], answers: Answers, ids: Mapping[int, Any]) -> list[int]:
    """Return the items that are neither stored nor rejected."""
    return [index for index in prepared if index not in ids and answers[index] is None]


def _holders(store: ServingStore, prepared: Mapping[int, Prepared]) -> Holders:
    keys: dict[str, list[str]] = {}
    for item in prepared.values():
        keys.setdefault(item.message.queue, []).append(item.message.key or "")
    return {(queue, key): holder for queue in keys for key, holder in store.keyed(queue, keys[queue]).items()}


def _sort_out(
    store: ServingStore,
    prepared: dict[int, Prepared],
    holders: Holders,
    answers: Answers,
    ids: dict[int, tuple[str, bool]],
) -> dict[tuple[str, str], int]:
    """Record the results of known and rejected items, and return the items to store, one per key."""
    first: dict[tuple[str, str], int] = {}
    for index in _open(prepared, answers, ids):
        item = prepared[index]
        at = (item.message.queue, item.message.key or "")
        try:
            if at in holders:
                ids[index] = (same_content(store, item, holders[at]), True)
            elif at not in first:
                if item.too_late is not None:
                    raise item.too_late
                first[at] = index
        except (ApiError, IdempotencyConflict) as error:
            answers[index] = _error_item(as_api_error(error).at(f"items[{index}]"))
    return first


def _error_item(error: ApiError) -> dict[str, Any]:
    return {"status": error.status, "error": error.body()}
