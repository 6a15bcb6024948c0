"""A psycopg connection with a read timeout, for statements that do not go through the store's pipeline."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import psycopg
from psycopg.abc import PQGen

from taskmq._utils.clock import monotonic

T = TypeVar("T")


class TimedConnection(psycopg.Connection[Any]):
    """A connection that closes if the server is silent for ``read_timeout()`` seconds during an operation."""

    read_timeout: Callable[[], float]

    def wait(self, gen: PQGen[T], *args: Any, **kwargs: Any) -> T:
        try:
            return super().wait(_with_timeout(gen, self.read_timeout()), *args, **kwargs)
        except TimeoutError as error:
            self.close()
            raise psycopg.OperationalError(str(error)) from None


def _with_timeout(operation: PQGen[T], timeout: float) -> PQGen[T]:
    """Run an operation, which psycopg resumes with the socket's events, or periodically with none."""
    deadline = monotonic() + timeout
    try:
        awaited_events = next(operation)
        while True:
            if events := (yield awaited_events):
                deadline = monotonic() + timeout
            elif monotonic() > deadline:
                raise TimeoutError(f"no response within {timeout:g} s")
            awaited_events = operation.send(events)
    except StopIteration as stop:
        result: T = stop.value
        return result
