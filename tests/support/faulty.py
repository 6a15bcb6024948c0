"""A store wrapper that injects failures and records calls."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from taskmq._stores.base import Store
from taskmq.errors import OutcomeUnknown, TransportUnavailable
from tests.support.signals import Record

Fault = Callable[[], BaseException]


@dataclass(frozen=True, slots=True)
class Call:
    """One successful call. ``params`` is the operation's argument."""

    operation: str
    params: tuple[Any, ...]
    answer: Any


class Faulty:
    """Forwards every operation to ``inner``, unless it is set to fail. Use ``.store`` where a Store is needed.

    ``calls`` lists the successful calls, and ``faults`` the names of the failed operations, in order.
    """

    def __init__(self, inner: Store) -> None:
        self.inner = inner
        self.calls: Record[Call] = Record()
        self.faults: Record[str] = Record()
        self._lock = threading.Lock()
        self._before: dict[str, Fault] = {}
        self._after: dict[str, Fault] = {}
        self._hanging: set[str] = set()
        self._healed = threading.Event()

    @property
    def store(self) -> Store:
        """Itself, typed as what it stands for."""
        return cast(Store, self)

    def fail(self, *operations: str, error: Fault = lambda: TransportUnavailable("told to fail")) -> None:
        """Make these operations raise without taking effect."""
        with self._lock:
            self._before.update(dict.fromkeys(operations, error))

    def lose_answers(self, *operations: str, error: Fault = lambda: OutcomeUnknown("the answer was lost")) -> None:
        """Make these operations take effect and then raise."""
        with self._lock:
            self._after.update(dict.fromkeys(operations, error))

    def hang(self, *operations: str) -> None:
        """Make these operations block until ``heal`` is called."""
        with self._lock:
            self._hanging.update(operations)
            self._healed.clear()

    def heal(self) -> None:
        """Remove all faults and release the blocked calls."""
        with self._lock:
            self._before.clear()
            self._after.clear()
            self._hanging.clear()
            self._healed.set()

    def answered(self, operation: str) -> list[Call]:
        """Return the successful calls of this operation."""
        return [call for call in self.calls.items if call.operation == operation]

    def __getattr__(self, operation: str) -> Any:
        method = getattr(self.inner, operation)
        if not callable(method):
            return method

        def call(*params: Any, **options: Any) -> Any:
            self._hang(operation)
            self._raise(self._before, operation)
            result = method(*params, **options)
            self._raise(self._after, operation)
            self.calls.add(Call(operation, params, result))
            return result

        return call

    def _hang(self, operation: str) -> None:
        with self._lock:
            hangs = operation in self._hanging
        if hangs:
            self.faults.add(operation)
            self._healed.wait()

    def _raise(self, faults: dict[str, Fault], operation: str) -> None:
        with self._lock:
            fault = faults.get(operation)
        if fault is not None:
            self.faults.add(operation)
            raise fault()


__all__ = ["Call", "Faulty"]
