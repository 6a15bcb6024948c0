"""A publish inside somebody else's transaction: what kind of connection is it, and is there a transaction to be in?

SQLAlchemy's async connections are those of an async driver, whose coroutines must be awaited on their loop. Inside
``run_sync`` SQLAlchemy does so for code that knows nothing of it. So there such a connection is as good as its driver's
sync one, behind ``Awaited``; ``aenqueue`` enters ``run_sync`` by itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from typing import Any, TypeVar, cast

from taskmq.errors import InvalidArgument
from taskmq.transport.sql.session import Own, Session

C = TypeVar("C")
T = TypeVar("T")

Run = Callable[[Callable[[Any], Any]], Any]
"""Awaits what a function returns, on the loop that this code is called by."""

_ADVICE = (
    "can only be used by coroutines: await …aenqueue(…) with it, "
    "or await session.run_sync(lambda session: ….using(connection=session).enqueue(…))"
)


def driver_connection(connection: Any, kind: type[C], what: str, twin: str) -> C:
    """The driver's connection in what the user gave: itself, SQLAlchemy's Connection or Session around it.

    Raises InvalidArgument for anything else; ``what`` names the driver's connection, ``twin`` the package of an async
    driver that raises the same errors.
    """
    if hasattr(connection, "run_sync"):
        raise InvalidArgument(f"a connection that is an {type(connection).__qualname__} {_ADVICE}")
    try:
        found, adapted = _unwrapped(connection)
    except Exception as error:
        raise _translated(error) from error
    driver = type(found).__module__.partition(".")[0]
    if adapted is not None and driver == twin:
        return cast(C, Awaited(found, adapted.run_async))
    if adapted is not None and twin:
        raise InvalidArgument(
            f"connection is SQLAlchemy's over {driver}, whose transactions this store cannot use: make the engine with "
            f'{twin}, create_async_engine("…+{twin}://…")'
        )
    if not isinstance(found, kind):
        name = f"{type(found).__module__}.{type(found).__qualname__}"
        raise InvalidArgument(f"connection is a {name}: this store takes {what}, or SQLAlchemy's over that driver")
    return found


def _unwrapped(connection: Any) -> tuple[Any, Any]:
    """The driver's connection, and what SQLAlchemy has around it if the driver is an async one."""
    found, adapted = connection, None
    if hasattr(found, "get_bind") and callable(getattr(found, "connection", None)):  # a Session
        found = found.connection()
    if hasattr(found, "in_transaction") and hasattr(getattr(found, "connection", None), "driver_connection"):
        if not found.in_transaction():
            found.begin()  # else its commit() would do nothing
        pooled = found.connection
        found = pooled.driver_connection
        if hasattr(pooled.dbapi_connection, "run_async"):
            adapted = pooled.dbapi_connection
    return found, adapted


def _translated(error: Exception) -> Exception:
    if type(error).__name__ == "MissingGreenlet":
        return InvalidArgument(f"SQLAlchemy's connection over an async driver {_ADVICE}")
    return error


async def _wait(answer: Awaitable[Any], _: object) -> Any:
    return await answer  # drivers return futures, too, where SQLAlchemy wants a coroutine


class Awaited:
    """A connection or cursor of an async driver, whose coroutines are awaited by ``run`` where they are called."""

    def __init__(self, own: Any, run: Run) -> None:
        self.__dict__.update(_own=own, _run=run)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._own, name)
        if not callable(found):
            return found

        def call(*args: Any, **kwargs: Any) -> Any:
            answer = found(*args, **kwargs)
            if isawaitable(answer):
                try:
                    answer = self._run(partial(_wait, answer))
                except Exception as error:
                    with suppress(AttributeError):
                        answer.close()  # nobody may have begun to await it
                    raise _translated(error) from error
            return Awaited(answer, self._run) if hasattr(answer, "fetchall") else answer

        return call

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._own, name, value)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.fetchall())

    def __enter__(self) -> Awaited:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Apart:
    """A store's own transactions for a publish that runs on an event loop: in threads, so that the loop goes on."""

    def __init__(self, own: Own, run: Run) -> None:
        self._own = own
        self._run = run

    def look(self, work: Callable[[Session], T]) -> T:
        """Run ``work`` on what is committed."""
        return self._in_thread(self._own.look, work)

    def write(self, work: Callable[[Session], T]) -> T:
        """Run ``work`` in a transaction."""
        return self._in_thread(self._own.write, work)

    def _in_thread(self, verb: Callable[[Callable[[Session], T]], T], work: Callable[[Session], T]) -> T:
        import asyncio  # who comes here has it

        return cast(T, self._run(lambda _: asyncio.to_thread(verb, work)))


def own_beside(connection: object, own: Own) -> Own:
    """The store's own transactions, for a publish on this connection."""
    return Apart(own, connection._run) if isinstance(connection, Awaited) else own


def no_transaction(what: str) -> InvalidArgument:
    """A connection that commits each statement."""
    return InvalidArgument(f"the connection is in autocommit: {what} first, or the task would not be bound to anything")
