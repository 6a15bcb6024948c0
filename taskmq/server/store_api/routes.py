"""The routes of the library's verbs. They are for programs of taskmq, and described by its types alone."""

from __future__ import annotations

from functools import wraps
from typing import Any

from taskmq._protocol import store_api
from taskmq.server.http.endpoint import Call, Handler, Reply, Route
from taskmq.server.store_api import consume, inspect, publish, validation


def _route(handler: Handler, body: type[Any], *, batch: bool = False) -> Route:
    path, summary = f"{store_api.PATH}{handler.__name__}", (handler.__doc__ or "").rstrip(".")
    validate = validation.VALIDATORS[handler.__name__]

    @wraps(handler)
    async def validated(call: Call) -> Reply:
        await call.by_size(validate, call.body, call.node.settings.max_payload)
        return await handler(call)

    return Route(method="POST", path=path, handler=validated, summary=summary, body=body, batch=batch, library=True)


ROUTES = (
    _route(publish.publish, store_api.Publish, batch=True),
    _route(consume.exchange, store_api.Exchange, batch=True),
    _route(consume.extend, store_api.Extend),
    _route(consume.wait, store_api.Wait),
    _route(consume.heartbeat, store_api.Heartbeat),
    _route(consume.forget, store_api.Names),
    _route(inspect.get, store_api.Tasks),
    _route(inspect.find, store_api.Search),
    _route(inspect.line, store_api.Listing),
    _route(inspect.cancel, store_api.Tasks),
    _route(inspect.replay, store_api.Tasks),
    _route(inspect.stats, store_api.Names),
    _route(inspect.partitions, store_api.Partitions),
    _route(inspect.limits, store_api.Names),
    _route(inspect.workers, store_api.Nothing),
    _route(inspect.now, store_api.Nothing),
)
