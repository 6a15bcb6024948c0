"""Unwrap and validate the connection that a caller passes to enqueue in its own transaction.

SQLAlchemy's async connections wrap an async driver, whose coroutines must be awaited on their event loop. Inside
``run_sync``, SQLAlchemy can await them on behalf of synchronous code, so ``Awaited`` makes such a connection behave
like the synchronous driver's. ``aenqueue`` enters ``run_sync`` automatically.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from typing import Any, TypeVar, cast

from taskmq.errors import InvalidArgument
from taskmq.transport.sql.session import OwnTransactions, Session

C = TypeVar("C")
T = TypeVar("T")

Run = Callable[[Callable[[Any], Any]], Any]
"""Calls a function and awaits its result on the calling event loop."""

_ADVICE = (
    "can only be used by coroutines: await …aenqueue(…) with it, "
    "or await session.run_sync(lambda session: ….using(connection=session).enqueue(…))"
)


def driver_connection(connection: Any, kind: type[C], what: str, async_driver: str) -> C:
    """Return the driver connection, given either that or a SQLAlchemy Connection or Session that wraps it.

    Raises InvalidArgument for anything else. ``what`` describes the expected connection in the message.
    ``async_driver`` is the package of an async driver that raises the same errors.
    """
    if hasattr(connection, "run_sync"):
        raise InvalidArgument(f"a connection that is an {type(connection).__qualname__} {_ADVICE}")
    try:
        found, adapted = _unwrapped(connection)
    except Exception as error:
        raise _translated(error) from error
    driver = type(found).__module__.partition(".")[0]
    if adapted is not None and driver == async_driver:
        return cast(C, Awaited(found, adapted.run_async))
    if adapted is not None and async_driver:
        raise InvalidArgument(
            f"connection is SQLAlchemy's over {driver}, whose transactions this store cannot use: make the engine with "
            f'{async_driver}, create_async_engine("…+{async_driver}://…")'
        )
    if not isinstance(found, kind):
        name = f"{type(found).__module__}.{type(found).__qualname__}"
        raise InvalidArgument(f"connection is a {name}: this store takes {what}, or SQLAlchemy's over that driver")
    return found


def _unwrapped(connection: Any) -> tuple[Any, Any]:
    """Return the driver connection and, for an async driver, SQLAlchemy's adapter around it."""
    found, adapted = connection, None
    if hasattr(found, "get_bind") and callable(getattr(found, "connection", None)):  # a Session
        found = found.connection()
    if hasattr(found, "in_transaction") and hasattr(getattr(found, "connection", None), "driver_connection"):
        if not found.in_transaction():
            found.begin()  # otherwise its commit() would do nothing
        pooled = found.connection
        found = pooled.driver_connection
        if hasattr(pooled.dbapi_connection, "run_async"):
            adapted = pooled.dbapi_connection
    return found, adapted


def _translated(error: Exception) -> Exception:
    if type(error).__name__ == "MissingGreenlet":
        return InvalidArgument(f"SQLAlchemy's connection over an async driver {_ADVICE}")
    return error


async def _wait(result: Awaitable[Any], _: object) -> Any:
    return await result  # drivers may return futures, but SQLAlchemy needs a coroutine


class Awaited:
    """A synchronous proxy for an async connection or cursor, which awaits each call through ``run``."""

    def __init__(self, own: Any, run: Run) -> None:
        self.__dict__.update(_own=own, _run=run)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._own, name)
        if not callable(found):
            return found

        def call(*args: Any, **kwargs: Any) -> Any:
            result = found(*args, **kwargs)
            if isawaitable(result):
                try:
                    result = self._run(partial(_wait, result))
                except Exception as error:
                    with suppress(AttributeError):
                        result.close()  # the coroutine may never have been awaited
                    raise _translated(error) from error
            return Awaited(result, self._run) if hasattr(result, "fetchall") else result

        return call

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._own, name, value)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.fetchall())

    def __enter__(self) -> Awaited:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class ThreadedTransactions:
    """Runs the store's own transactions in threads, so that they do not block the caller's event loop."""

    def __init__(self, own: OwnTransactions, run: Run) -> None:
        self._own = own
        self._run = run

    def read_committed(self, work: Callable[[Session], T]) -> T:
        """Run read-only ``work`` on committed data."""
        return self._in_thread(self._own.read_committed, work)

    def write(self, work: Callable[[Session], T]) -> T:
        """Run ``work`` in a transaction."""
        return self._in_thread(self._own.write, work)

    def _in_thread(self, operation: Callable[[Callable[[Session], T]], T], work: Callable[[Session], T]) -> T:
        import asyncio  # already imported by any caller that gets here

        return cast(T, self._run(lambda _: asyncio.to_thread(operation, work)))


def separate_transactions(connection: object, own: OwnTransactions) -> OwnTransactions:
    """Return the runner of the store's own transactions that suits the caller's connection."""
    return ThreadedTransactions(own, connection._run) if isinstance(connection, Awaited) else own


def no_transaction(what: str) -> InvalidArgument:
    """Return the error for a connection in autocommit mode."""
    return InvalidArgument(f"the connection is in autocommit: {what} first, so that the task commits with your changes")
