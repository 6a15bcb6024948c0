"""Recognize a caller's database connection without importing its driver."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from inspect import iscoroutinefunction
from typing import Any, TypeVar

T = TypeVar("T")

_DRIVERS = frozenset({"psycopg", "psycopg2", "asyncpg", "aiomysql", "aiosqlite"})


class Bridge(ABC):
    """An async connection that synchronous code can use. ``loop_bridge.py`` implements it, and imports asyncio."""

    connection: Any

    @abstractmethod
    def run(self, start: Callable[[Any], Awaitable[T]]) -> T:
        """Await ``start(connection)`` on the connection's event loop, and block until it has finished."""


def driver_of(connection: object) -> str:
    """Return the package of a known driver from which the connection's class derives, or an empty string."""
    packages = (kind.__module__.partition(".")[0] for kind in type(connection).__mro__)
    return next((package for package in packages if package in _DRIVERS), "")


def is_async(connection: object) -> bool:
    """Return whether a connection or session belongs to an event loop."""
    return driver_of(connection) == "asyncpg" or iscoroutinefunction(getattr(connection, "commit", None))
