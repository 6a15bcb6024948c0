"""Claim, settle and renew tasks for library workers.

A claim takes its turn in the claim pool but is never parked, because the same request carries the worker's outcomes,
which need a prompt response. An idle worker instead calls ``wait``, which claims nothing.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Sequence
from weakref import WeakValueDictionary

from msgspec.structs import replace

from taskmq._protocol import store_api, strict_json
from taskmq._utils.ids import is_step
from taskmq.errors import TaskMQError
from taskmq.outcome import Ack, Dead, Leave, Outcome, Rerun, Retry
from taskmq.server.authorization import CONSUME
from taskmq.server.claims.driver import AllBut, Claim, ClaimRefused, Draining
from taskmq.server.errors import ApiError
from taskmq.server.http.endpoint import SLOW_REQUEST, Call, Reply
from taskmq.server.http.serializers import cut, cut_front
from taskmq.server.metrics import OUTCOME_LABELS
from taskmq.server.store_api import deliveries
from taskmq.server.store_api.deliveries import SignedDelivery
from taskmq.server.store_api.names import as_stored, owner, queues_of
from taskmq.server.store_api.responses import answer, answer_with_items
from taskmq.server.store_api.validation import check_left_body
from taskmq.server.task_waiters import wait_for
from taskmq.server.workers.messages import MAX_CLAIM
from taskmq.transport.base import Extend, Renewal, Renewed, Reserve, Reserved, Settle, Settlement, Wait

MAX_WAIT = 20.0
MAX_ERROR_BYTES = 16_384
"""The maximum size of an error or a traceback. Library workers send less than this."""
MAX_REASON_BYTES = 256
ENCODE_ON_LOOP = 1_048_576
"""Bytes of claimed tasks up to which the response is encoded on the event loop."""
POLL_INTERVAL = 1.0
"""Seconds between polls in ``wait``, to detect changes that send no notification, such as a new queue."""

_lines: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
"""Serializes each worker's claims, which can overlap across its threads or after a lost response."""


# ── settling and claiming ──


async def exchange(call: Call) -> Reply:
    """Settle deliveries, then claim tasks."""
    body: store_api.Exchange = call.body
    settled = await _settle(call, body.ended) if body.ended else []
    try:
        reserved = None if body.claim is None else await _claim(call, body.claim)
    except (ApiError, TaskMQError, TimeoutError):
        if not settled:
            raise
        reserved = Reserved(deliveries=[], more=True)  # the worker must learn what was settled; it claims again
    if reserved is not None and sum(len(delivery.body) for delivery in reserved.deliveries) > ENCODE_ON_LOOP:
        rest = store_api.Exchanged(settled, replace(reserved, deliveries=strict_json.ITEMS))
        return await call.on_thread(answer_with_items, rest, reserved.deliveries)
    return answer(store_api.Exchanged(settled, reserved))


async def _settle(call: Call, ended: Sequence[store_api.Ended]) -> list[bool]:
    held, items = await call.by_size(_settlements, call, ended)
    for index, (one, told) in enumerate(zip(held, ended, strict=True)):
        if one is not None and isinstance(told.outcome, Leave | Rerun):
            await call.on_thread(_check_left, call, one, told.outcome, f"ended[{index}].outcome.body")
    node, environment = call.node, call.identity.environment_id
    store = node.store_of(call.identity)
    async with node.precedence.turn(call.identity.application_id, "steps", len(items)):
        done = await node.on_behalf(environment, "steps", store.settle, Settle(items=items)) if items else []
    node.changes.notify(item.delivery.id for item in items)
    node.claims.freed(environment, {item.delivery.queue for item in items})
    if any(is_step(item.delivery.id) for item in items):
        node.conclude(environment)
    for item, accepted in zip(items, done, strict=True):
        if accepted:
            node.metrics.finished.labels(OUTCOME_LABELS[type(item.outcome)]).inc()
    results = iter(done)
    return [one is not None and next(results) for one in held]


def _settlements(call: Call, ended: Sequence[store_api.Ended]) -> tuple[list[SignedDelivery | None], list[Settlement]]:
    """Return the delivery of each token, and the settlements of those that the caller may settle."""
    held = _all_held(call, [item.token for item in ended])
    pairs = [(one, item) for one, item in zip(held, ended, strict=True) if one is not None]
    return held, [Settlement(one.delivery(), _checked(call, told.outcome), told.started_ago) for one, told in pairs]


def _all_held(call: Call, tokens: Sequence[str]) -> list[SignedDelivery | None]:
    return [held_delivery(call, token) for token in tokens]


def held_delivery(call: Call, token: str) -> SignedDelivery | None:
    """Return a token's delivery, or None if it is not from this environment or the caller may not consume it."""
    found = deliveries.read(call.node.cursor_key, call.identity.environment_id, token)
    return found if found is not None and call.access.allows(CONSUME, found.queue_id) else None


def _checked(call: Call, outcome: Outcome) -> Outcome:
    """Turn a success whose result the server does not accept into a failure, and shorten long error texts."""
    if isinstance(outcome, Ack) and outcome.result is not None:
        size, most = len(outcome.result), call.node.settings.max_payload
        if size > most:
            return Dead("result", f"PayloadTooLarge: the result is {size:,} bytes; the server's limit is {most:,}")
        try:
            strict_json.loads(outcome.result)
        except strict_json.NotStrict as error:
            return Dead("result", f"InvalidArgument: the server rejected the result: {error}")
    if isinstance(outcome, (Retry, Dead)):
        message = outcome.error and cut(outcome.error, MAX_ERROR_BYTES)
        traceback = outcome.traceback and cut_front(outcome.traceback, MAX_ERROR_BYTES)
        outcome = replace(outcome, error=message, traceback=traceback)
    return replace(outcome, reason=cut(outcome.reason, MAX_REASON_BYTES)) if isinstance(outcome, Dead) else outcome


def _check_left(call: Call, held: SignedDelivery, outcome: Leave | Rerun, field: str) -> None:
    """Raise ApiError if the body in an outcome changes more of a task than the outcome allows. Blocking."""
    (info,) = call.node.store_of(call.identity).get([held.task_id])
    if info is not None:
        check_left_body(outcome.body, info, field, new_arguments=isinstance(outcome, Rerun))


async def _claim(call: Call, request: Reserve) -> Reserved:
    worker = owner(call, request.worker)
    queues = await queues_of(call, request.queues, CONSUME)
    able = (
        AllBut(request.without) if request.handlers is None else frozenset(request.handlers).difference(request.without)
    )
    if not queues or request.limit < 1 or (request.handlers is not None and not able):
        return Reserved(deliveries=[])
    limit = min(request.limit, MAX_CLAIM)
    claim = Claim(
        session=worker,
        application=call.identity.application_id,
        environment=call.identity.environment_id,
        queues=tuple(sorted(queues)),
        capabilities=able,
        keys=request.keys,
        room=lambda: limit,
        waits=False,
        runs=request.runs,
        batches=tuple(request.batches),
        lease=request.lease,
    )
    began = time.monotonic()
    async with _lines.setdefault(worker, asyncio.Lock()):
        try:
            found = await call.node.claims.claim(claim)
        except (Draining, ClaimRefused) as refusal:
            if isinstance(refusal, ClaimRefused) and str(refusal) != "SHUTTING_DOWN":
                raise ApiError("RATE_LIMITED", f"the node has reached its claim limit ({refusal})") from None
            raise ApiError("UNAVAILABLE", "the server is shutting down", details={"outcome": "not_applied"}) from None
    if found and time.monotonic() - began > SLOW_REQUEST:
        try:
            await call.reauthenticate()
            for delivery in found:
                call.access.check_queue(CONSUME, delivery.queue)
        except ApiError:
            call.node.claims.hand_back(claim, found)
            raise
    call.node.metrics.dispatched.inc(len(found))
    key, environment = call.node.cursor_key, call.identity.environment_id
    named = [
        replace(delivery, queue=queues[delivery.queue].name, token=deliveries.sign(key, environment, delivery))
        for delivery in found
    ]
    whole = claim.found or Reserved(deliveries=[])
    return replace(whole, deliveries=named, more=whole.more or len(found) >= limit < request.limit)


async def extend(call: Call) -> Reply:
    """Renew leases and mark tasks as started."""
    items: Sequence[store_api.Renewal] = call.body.items
    held = await call.by_size(_all_held, call, [item.token for item in items])
    renewals = [
        Renewal(one.delivery(), item.started, item.progress)
        for one, item in zip(held, items, strict=True)
        if one is not None
    ]
    node, environment = call.node, call.identity.environment_id
    extending = Extend(items=renewals)
    renewed = iter(await node.on_behalf(environment, "vital", node.store_of(call.identity).extend, extending))
    return answer([Renewed(None) if one is None else next(renewed) for one in held])


# ── waiting and heartbeats ──


async def wait(call: Call) -> Reply:
    """Wait until tasks may be available or the timeout expires."""
    body: store_api.Wait = call.body
    store, clock = call.node.store_of(call.identity), asyncio.get_running_loop().time
    end = clock() + min(max(0.0, body.timeout), MAX_WAIT)
    while True:
        await call.reauthenticate()
        queues = list(await queues_of(call, body.queues, CONSUME))
        with call.node.claims.subscribed(call.identity.environment_id, queues) as notified:  # subscribe first
            look = Wait(queues=queues, timeout=0.0, without=body.without)
            found = bool(queues) and await call.on_thread(store.wait, look)
            left = end - clock()
            if found or left <= 0 or call.node.closing:
                return answer(found)
            await wait_for(notified, min(left, POLL_INTERVAL))


async def heartbeat(call: Call) -> Reply:
    """Record a worker's heartbeat."""
    worker, access = call.body.worker, call.access
    records = await call.node.queues(call.identity.environment_id)

    def work() -> None:
        foreign = {record.queue_id for record in records if not access.allows(CONSUME, record.queue_id)}
        queues = [queue for queue in as_stored(worker.queues, records) if queue not in foreign]
        # Declared schedules decide which version of a schedule fires, and cannot be declared through a server.
        row = dataclasses.replace(worker, id=owner(call, worker.id), queues=queues, schedules={})
        call.node.store_of(call.identity).heartbeat(row, call.body.ttl)

    await call.on_thread(work)
    return answer(None)


async def forget(call: Call) -> Reply:
    """Unregister workers."""
    store = call.node.store_of(call.identity)
    for name in call.body.names:
        await call.on_thread(store.forget, owner(call, name))
    return answer(None)
