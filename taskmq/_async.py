"""Calls that wait for the store, and their twins for coroutines: ``a`` and the same name.

A twin runs the call in a thread, so an event loop goes on meanwhile. ``ainfo = twin(info)`` makes one.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from taskmq.transport.base import Store

S = TypeVar("S")
P = ParamSpec("P")
R = TypeVar("R")

_END: Any = object()


class StoreUser:
    """What asks a store. A function instead of the store opens it when it is first asked, and so in a twin's thread."""

    __slots__ = ("_source",)

    def __init__(self, store: Store | Callable[[], Store]) -> None:
        self._source = store

    @property
    def _store(self) -> Store:
        source = self._source
        return source() if callable(source) else source


def twin(method: Callable[Concatenate[S, P], R]) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]:
    """The twin of a method."""

    async def in_thread(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
        call, connection = getattr(self, method.__name__), kwargs.get("connection")

        def publish(own: Any) -> R:
            return cast(R, call(*args, **(kwargs if own is connection else {**kwargs, "connection": own})))

        return await beside(publish, connection)

    return _named(in_thread, method)


async def beside(call: Callable[[Any], R], connection: Any) -> R:
    """Do this beside the event loop, with the connection whose transaction it is for, if any.

    One of SQLAlchemy's for coroutines stays on its loop: the call gets what it is inside ``run_sync``.
    """
    import asyncio  # not at the top: it would cost every import of taskmq 35 ms

    if hasattr(connection, "run_sync"):
        return cast(R, await connection.run_sync(call))
    if under_async_to_sync():
        return cast(R, await sys.modules["asgiref.sync"].sync_to_async(call)(connection))
    return await asyncio.to_thread(call, connection)


def under_async_to_sync() -> bool:
    """Return whether a thread waits for this coroutine. Store calls must then join that thread's Django transaction."""
    asgiref = sys.modules.get("asgiref.sync")
    return asgiref is not None and getattr(asgiref.AsyncToSync.executors, "current", None) is not None


def twin_of_iterator(
    method: Callable[Concatenate[S, P], Iterator[R]],
) -> Callable[Concatenate[S, P], AsyncIterator[R]]:
    """The twin of a method that yields: for ``async for``."""

    async def in_thread(self: S, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[R]:
        items = await beside(lambda _: getattr(self, method.__name__)(*args, **kwargs), None)
        while (item := await beside(lambda _: next(items, _END), None)) is not _END:
            yield item

    return _named(in_thread, method)


T = TypeVar("T", bound=Callable[..., Any])


def _named(function: T, method: Callable[..., Any]) -> T:
    name = method.__name__
    function = cast(T, wraps(method)(function))
    function.__name__ = f"a{name}"
    function.__qualname__ = f"{method.__qualname__.removesuffix(name)}a{name}"
    function.__doc__ = f"``{name}`` for coroutines; the store is used in a thread."
    return function
