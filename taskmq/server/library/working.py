"""Claims, ends and renewals of the library's workers.

A claim takes its turn in the claim pool and is answered at once, also if there is nothing: the worker's outcomes came
with it, and wait for the answer. So it waits for work by another request, ``wait``, which asks for nothing.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence
from weakref import WeakValueDictionary

from msgspec.structs import replace

from taskmq import codec
from taskmq.durations import TEN_YEARS
from taskmq.errors import InvalidArgument, TaskMQError
from taskmq.ids import is_step
from taskmq.names import check_int
from taskmq.outcome import Ack, Await, Dead, Defer, Leave, Outcome, Retry
from taskmq.server.changes import wait_for
from taskmq.server.claims.driver import AllBut, Claim, ClaimRefused, Draining
from taskmq.server.errors import ApiError
from taskmq.server.http.endpoint import Call, Reply
from taskmq.server.library import deliveries
from taskmq.server.library.answers import answer
from taskmq.server.library.deliveries import Held
from taskmq.server.library.names import as_stored, owner, queues_of
from taskmq.server.workers.messages import MAX_CLAIM
from taskmq.transport.base import Extend, Renewal, Renewed, Reserve, Reserved, Settle, Settlement, Wait
from taskmq.wire import strict, verbs

CONSUME = ("workers:consume",)
LONGEST_LEASE = 86_400_000_000
LONGEST_WAIT = 20.0
LOOK = 1.0
"""Seconds between two looks of who waits, for what nobody tells of: a queue that somebody makes."""

_lines: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
"""One claim of a worker at a time: another thread of it, or one that asks again after a lost answer, waits."""


# ── ends and claims ──


async def exchange(call: Call) -> Reply:
    """End deliveries, then claim."""
    body: verbs.Exchange = call.body
    settled = await _settle(call, body.ended) if body.ended else []
    try:
        reserved = None if body.claim is None else await _claim(call, body.claim)
    except (ApiError, TaskMQError, TimeoutError):
        if not settled:
            raise
        reserved = Reserved(deliveries=[], more=True)  # the worker must learn what was settled; it claims again
    return answer(verbs.Exchanged(settled, reserved))


async def _settle(call: Call, ended: Sequence[verbs.Ended]) -> list[bool]:
    held = _all_held(call, [item.token for item in ended])
    pairs = [(one, item) for one, item in zip(held, ended, strict=True) if one is not None]
    for one, told in pairs:
        if isinstance(told.outcome, Leave):
            await call.on_thread(_check_left, call, one, told.outcome)
    items = [Settlement(one.delivery(), _checked(call, told.outcome), told.started_ago) for one, told in pairs]
    node, environment = call.node, call.identity.environment_id
    store = node.store_of(call.identity)
    async with node.precedence.turn(call.identity.application_id, "steps", len(items)):
        done = await node.on_behalf(environment, "steps", store.settle, Settle(items=items)) if items else []
    node.changes.tell(item.delivery.id for item in items)
    node.claims.freed(environment, {item.delivery.queue for item in items})
    if any(is_step(item.delivery.id) for item in items):
        node.conclude(environment)
    for item, accepted in zip(items, done, strict=True):
        if accepted:
            node.metrics.finished.labels(type(item.outcome).__name__.lower()).inc()
    results = iter(done)
    return [one is not None and next(results) for one in held]


def _all_held(call: Call, tokens: Sequence[str]) -> list[Held | None]:
    check_int("the number of deliveries", len(tokens), 1, verbs.MOST)
    return [_held(call, token) for token in tokens]


def _held(call: Call, token: str) -> Held | None:
    """The delivery of a token; None where it is none of this environment, or in a queue that the caller lost."""
    found = deliveries.read(call.node.cursor_key, call.identity.environment_id, token)
    return found if found is not None and call.identity.may_touch(CONSUME, found.queue_id) else None


def _checked(call: Call, outcome: Outcome) -> Outcome:
    """What a worker may say of how a task has ended; raises InvalidArgument."""
    if isinstance(outcome, Ack) and outcome.result is not None:
        size, most = len(outcome.result), call.node.settings.max_payload
        if size > most:
            return Dead("result", f"PayloadTooLarge: the result is {size:,} bytes; the server takes {most:,}")
        try:
            strict.loads(outcome.result)
        except strict.NotStrict as error:
            return Dead("result", f"InvalidArgument: the server does not take the result: {error}")
    if isinstance(outcome, Await):
        raise InvalidArgument("a server takes no steps from handlers")
    if isinstance(outcome, (Retry, Defer)):
        check_int("delay", outcome.delay, 0, round(TEN_YEARS * 1e6))
    return outcome


def _check_left(call: Call, held: Held, outcome: Leave) -> None:
    """Raise InvalidArgument if a task that is left to others would get other arguments. Blocking."""
    (info,) = call.node.store_of(call.identity).get([held.task_id])
    body = codec.decode(outcome.body)
    sent = codec.decode_value(body.args), codec.decode_value(body.kwargs)
    if info is not None and sent != (info.args, info.kwargs):
        raise InvalidArgument("a task that is left to others keeps its arguments")


async def _claim(call: Call, wish: Reserve) -> Reserved:
    worker = owner(call, wish.worker)
    queues = await queues_of(call, wish.queues, CONSUME)
    able = AllBut(wish.without) if wish.handlers is None else frozenset(wish.handlers).difference(wish.without)
    if not queues or wish.limit < 1 or (wish.handlers is not None and not able):
        return Reserved(deliveries=[])
    limit = min(wish.limit, MAX_CLAIM)
    claim = Claim(
        session=worker,
        application=call.identity.application_id,
        environment=call.identity.environment_id,
        queues=tuple(sorted(queues)),
        capabilities=able,
        keys=wish.keys,
        room=lambda: limit,
        waits=False,
        runs=wish.runs,
        lease=check_int("lease", wish.lease, 1, LONGEST_LEASE),
    )
    async with _lines.setdefault(worker, asyncio.Lock()):
        try:
            found = await call.node.claims.claim(claim)
        except (Draining, ClaimRefused) as refusal:
            if isinstance(refusal, ClaimRefused) and str(refusal) != "SHUTTING_DOWN":
                raise ApiError("RATE_LIMITED", f"the node takes no more claims now ({refusal})") from None
            raise ApiError("UNAVAILABLE", "the server is shutting down", details={"outcome": "not_applied"}) from None
    call.node.metrics.dispatched.inc(len(found))
    key, environment = call.node.cursor_key, call.identity.environment_id
    named = [
        replace(delivery, queue=queues[delivery.queue].name, token=deliveries.sign(key, environment, delivery))
        for delivery in found
    ]
    whole = claim.found or Reserved(deliveries=[])
    return replace(whole, deliveries=named, more=whole.more or len(found) == limit < wish.limit)


async def extend(call: Call) -> Reply:
    """Renew leases, and mark what is started."""
    items: Sequence[verbs.Renewal] = call.body.items
    held = _all_held(call, [item.token for item in items])
    wishes = [
        Renewal(one.delivery(), item.started, item.progress)
        for one, item in zip(held, items, strict=True)
        if one is not None
    ]
    node, environment = call.node, call.identity.environment_id
    extending = Extend(items=wishes)
    renewed = iter(await node.on_behalf(environment, "vital", node.store_of(call.identity).extend, extending))
    return answer([Renewed(None) if one is None else next(renewed) for one in held])


# ── waiting, and being there ──


async def wait(call: Call) -> Reply:
    """Answer when there may be work, or the time is over."""
    body: verbs.Wait = call.body
    store, clock = call.node.store_of(call.identity), asyncio.get_running_loop().time
    end = clock() + min(max(0.0, body.timeout), LONGEST_WAIT)
    while True:
        queues = list(await queues_of(call, body.queues, CONSUME))
        with call.node.claims.hoping(call.identity.environment_id, queues) as news:  # before the look
            look = Wait(queues=queues, timeout=0.0, without=body.without)
            found = bool(queues) and await call.on_thread(store.wait, look)
            left = end - clock()
            if found or left <= 0 or call.node.closing:
                return answer(found)
            await wait_for(news, min(left, LOOK))


async def heartbeat(call: Call) -> Reply:
    """Write a worker's row."""
    worker, ttl = call.body.worker, check_int("ttl", call.body.ttl, 1, LONGEST_LEASE)
    queues = await call.node.queues(call.identity.environment_id)
    row = dataclasses.replace(worker, id=owner(call, worker.id), queues=as_stored(worker.queues, queues))
    await call.on_thread(call.node.store_of(call.identity).heartbeat, row, ttl)
    return answer(None)


async def forget(call: Call) -> Reply:
    """Remove workers' rows."""
    store = call.node.store_of(call.identity)
    for name in call.body.names:
        await call.on_thread(store.forget, owner(call, name))
    return answer(None)


__all__ = ["exchange", "extend", "forget", "heartbeat", "wait"]
