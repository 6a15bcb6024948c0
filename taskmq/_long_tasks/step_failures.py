"""Store the exceptions that a handler has caught from its steps, and raise them again in later runs.

An exception is stored as JSON. Its class is looked up among those that are already loaded, and no code of that class
runs to rebuild it.

A *step* is the function of a checkpoint. A long task's handler runs again from the top after each suspension, and must
then take the same ``except`` branches as before.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from taskmq._handlers.control_flow import Dead, Defer, RetryLater, Signal, is_permanent
from taskmq._long_tasks.entries import FAILURE, Entry
from taskmq.errors import LeaseLost, StepFailed
from taskmq.outcome import storable
from taskmq.policy.checkpoints import SEPARATOR

MAX_DISTINCT = 16
"""The number of different exceptions that are kept for one name. Later ones replace the last."""
MAX_TEXT = 1000
MAX_FIELD_BYTES = 4000
"""The maximum size of an exception's arguments as JSON, and separately of its attributes."""


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """An exception that was raised ``count`` times in a row.

    ``classes`` names its class and then the base classes. ``args`` is None if it cannot be rebuilt exactly.
    """

    classes: list[str]
    text: str
    args: list[Any] | None = None
    attributes: dict[str, Any] = {}
    count: int = 1

    @property
    def summary(self) -> str:
        """The name of the class and the message."""
        return f"{self.classes[0].rpartition(':')[2].rpartition('.')[2]}: {self.text}"


parse_failures = msgspec.json.Decoder(list[Failure]).decode


def is_failure(error: BaseException) -> bool:
    """Return whether an exception is a step's own failure, and not a request or an error that ends the attempt."""
    return isinstance(error, Exception) and not isinstance(error, Signal | LeaseLost) and not is_permanent(error)


class Failures:
    """The failures of one attempt's calls, by the key of the call.

    A failure is stored once the handler continues with another call, which shows that the exception was caught.
    """

    def __init__(self, read: Callable[[str], Entry | None], write: Callable[[str, Entry], None]) -> None:
        self._read, self._write = read, write
        self._history: dict[str, list[Failure]] = {}
        self._ranks: dict[str, int] = {}
        self._calls: dict[str, int] = {}
        self._raised: dict[str, list[BaseException]] = {}
        self._unconfirmed: set[str] = set()
        self.count = 0
        """The number of failures in this attempt."""

    def replay(self, key: str) -> None:
        """Raise the exception that this call raised in an earlier run, if there was one."""
        # A name may be called again after a failure. Its n-th call in this run gets the n-th stored exception.
        call = self._calls.get(key, 0)
        for failure in self._history_of(key):
            call -= failure.count
            if call < 0:
                error = rebuild(failure)
                self._note(key, error)
                raise error

    def add(self, key: str, error: BaseException, rank: int = 0) -> None:
        """Record an exception that is about to reach the handler."""
        if not is_failure(error):
            return
        history, failure = self._history.setdefault(key, self._history_of(key)), capture(error)
        if history and (len(history) >= MAX_DISTINCT or replace(history[-1], count=1) == failure):
            failure = replace(failure, count=history.pop().count + 1)
        history.append(failure)
        self._ranks[key] = rank
        self._unconfirmed.add(key)
        self._note(key, error)

    def rank_of(self, key: str) -> int:
        """Return the rank (concurrency.py) of a call's last failure, or 0 if it has none."""
        return self._ranks.get(key, 0)

    def set_rank(self, key: str, rank: int) -> None:
        """Record the rank of a call's last failure."""
        self._ranks[key] = rank
        if key not in self._unconfirmed:
            self._store(key)

    def confirm(self, *, except_key: str | None = None) -> None:
        """Have the new failures stored. Calling the same name again does not confirm its failure."""
        for key in self._unconfirmed - {except_key} if self._unconfirmed else ():
            self._unconfirmed.discard(key)
            self._store(key)

    def _store(self, key: str) -> None:
        history = msgspec.Raw(msgspec.json.encode(self._history[key]))
        self._write(failure_key(key), Entry(history, rank=self.rank_of(key)))

    def forget_causes_of(self, error: BaseException) -> None:
        """Forget the failures of the calls whose exception ends the attempt, so that its retry makes them again."""
        keys = [key for key, raised in self._raised.items() if any(error is other for other in raised)]
        for key in keys:
            if self._read(failure_key(key)) is not None:
                self._write(failure_key(key), Entry(msgspec.Raw(b"[]")))
        if keys or isinstance(error, Dead):
            return
        cause = error.__cause__ or (error.__context__ if isinstance(error, RetryLater | Defer) else None)
        for inner in error.exceptions if isinstance(error, BaseExceptionGroup) else [cause]:
            if inner is not None and inner is not error:
                self.forget_causes_of(inner)

    def _history_of(self, key: str) -> list[Failure]:
        if key not in self._history and (entry := self._read(failure_key(key))) is not None:
            self._history[key], self._ranks[key] = parse_failures(entry.value), entry.rank
        return self._history.get(key, [])

    def _note(self, key: str, error: BaseException) -> None:
        self.count += 1
        self._calls[key] = self._calls.get(key, 0) + 1
        raised = self._raised.setdefault(key, [])
        raised[MAX_DISTINCT:] = [error]  # appends, or replaces the last item of a full list


def failure_key(key: str) -> str:
    """Return the key under which the failures of a call are stored: its name, followed by its kind."""
    kind, _, name = key.partition(":")
    return f"{FAILURE}{name}{SEPARATOR}{kind}"


def capture(error: BaseException) -> Failure:
    """Describe an exception as JSON data."""
    classes = [f"{kind.__module__}:{kind.__qualname__}" for kind in type(error).__mro__ if issubclass(kind, Exception)]
    attributes = {name: value for name, value in vars(error).items() if _survives_json(value)}
    failure = Failure(
        classes, storable(_text_of(error)[:MAX_TEXT]), None, attributes if _survives_json(attributes) else {}
    )
    args = list(OSError.__reduce__(error)[1] if isinstance(error, OSError) else error.args)
    if len(failure.attributes) == len(vars(error)) and _survives_json(args):
        exact = replace(failure, args=args)
        copy = rebuild(exact)
        if type(copy) is type(error) and _text_of(copy) == _text_of(error):
            return exact
    return failure


def rebuild(failure: Failure) -> Exception:
    """Return the stored exception, or a StepFailed that the same ``except`` clauses catch."""
    classes = [_find_class(name) for name in failure.classes]
    if failure.args is not None and classes[0] is not None:
        with suppress(Exception):
            return _instantiate(classes[0], failure.args, failure.attributes)
    for kind in classes:
        if kind is not None and not issubclass(StepFailed, kind):
            with suppress(Exception):  # some classes cannot be combined
                members = {"__module__": StepFailed.__module__, "__str__": Exception.__str__}
                combined = type(StepFailed.__name__, (StepFailed, kind), members)
                return _instantiate(combined, [failure.summary], failure.attributes)
    return StepFailed(failure.summary)


def _instantiate(kind: type[Any], args: list[Any], attributes: dict[str, Any]) -> Exception:
    builtin: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    error: Exception = builtin.__new__(kind, *args)
    builtin.__init__(error, *args)
    vars(error).update(attributes)
    return error


def _find_class(name: str) -> type[Exception] | None:
    module, _, qualified_name = name.partition(":")
    target: Any = sys.modules.get(module)
    for part in qualified_name.split("."):
        target = getattr(target, "__dict__", {}).get(part)
    if isinstance(target, type) and issubclass(target, Exception):
        return target
    # A class that is defined in a function has no path. Its latest definition is the last subclass of its base.
    matches = [
        kind for kind in _subclasses(Exception) if (kind.__module__, kind.__qualname__) == (module, qualified_name)
    ]
    return matches[-1] if matches else None


def _subclasses(base: type[Exception]) -> Iterator[type[Exception]]:
    for kind in type.__subclasses__(base):
        yield kind
        yield from _subclasses(kind)


def _survives_json(value: Any) -> bool:
    try:
        data = msgspec.json.encode(value)
        return len(data) <= MAX_FIELD_BYTES and bool(msgspec.json.decode(data) == value)
    except Exception:  # comparing a user's object may raise anything
        return False


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # __str__ is user code
        return ""
