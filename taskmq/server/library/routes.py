"""The routes of the library's verbs. They are for programs of taskmq, and described by its types alone."""

from __future__ import annotations

from functools import wraps
from typing import Any

from taskmq.server.http.endpoint import Call, Handler, Reply, Route
from taskmq.server.library import looking, publishing, validation, working
from taskmq.wire import verbs


def _route(handler: Handler, body: type[Any], *, batch: bool = False) -> Route:
    path, summary = f"{verbs.PATH}{handler.__name__}", (handler.__doc__ or "").rstrip(".")
    validate = validation.VALIDATORS[handler.__name__]

    @wraps(handler)
    async def validated(call: Call) -> Reply:
        await call.by_size(validate, call.body, call.node.settings.max_payload)
        return await handler(call)

    return Route(method="POST", path=path, handler=validated, summary=summary, body=body, batch=batch, library=True)


ROUTES = (
    _route(publishing.publish, verbs.Publish, batch=True),
    _route(working.exchange, verbs.Exchange, batch=True),
    _route(working.extend, verbs.Extend),
    _route(working.wait, verbs.Wait),
    _route(working.heartbeat, verbs.Heartbeat),
    _route(working.forget, verbs.Names),
    _route(looking.get, verbs.Tasks),
    _route(looking.find, verbs.Search),
    _route(looking.line, verbs.Listing),
    _route(looking.cancel, verbs.Tasks),
    _route(looking.replay, verbs.Tasks),
    _route(looking.stats, verbs.Names),
    _route(looking.partitions, verbs.Partitions),
    _route(looking.limits, verbs.Names),
    _route(looking.workers, verbs.Nothing),
    _route(looking.now, verbs.Nothing),
)
