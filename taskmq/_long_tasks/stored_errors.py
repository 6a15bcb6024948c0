"""Convert an exception to JSON data, and back to a copy that the same ``except`` clauses catch.

A class is looked up among those that are already loaded, and no code of that class runs to rebuild the exception. A
value that is not a JSON scalar is stored as a list, whose first item names its kind. A request is never stored,
because it holds credentials.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from importlib.util import find_spec
from typing import Any
from uuid import UUID

import msgspec

from taskmq.errors import StepFailed
from taskmq.outcome import storable

MAX_TEXT = 1000
MAX_FIELD_BYTES = 4000
"""The maximum size of an argument or attribute as JSON. A response or another exception may be four times as large."""
MAX_BYTES = 48_000
"""The maximum size of all arguments and attributes of an exception."""
MAX_DEPTH = 12

_TEXT_TYPES: dict[str, tuple[type, Callable[[Any], str], Callable[[str], Any]]] = {
    "decimal": (Decimal, str, Decimal),
    "uuid": (UUID, str, UUID),
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "bytes": (bytes, bytes.hex, bytes.fromhex),
}
_RESPONSE_FIELDS = (
    *("status_code", "status", "reason", "reason_phrase", "ok", "is_success", "is_error", "is_client_error"),
    *("is_server_error", "text"),
)
_UNSTORED = ["unstored"]

OnUnstored = Callable[[str, bool], None]
"""Takes the path of an attribute that is not stored and is being read, and whether this run still has its value."""


class MissingClass(Exception):
    """The class of a stored exception or of its enum no longer exists. The argument is the class's path."""


class StoredError(msgspec.Struct, omit_defaults=True):
    """An exception as JSON data.

    * ``classes``: The paths of its class and then of the base classes.
    * ``args`` and ``attributes``: The plain JSON parts, which version 1.1 reads. ``args`` is None unless they are all.
    * ``state``: All arguments and attributes, and the cause, if some of them are not plain JSON.
    * ``has_path``: Whether the class was defined under its path, so that its absence shows a change of the code.
    """

    classes: list[str]
    text: str
    args: list[Any] | None = None
    attributes: dict[str, Any] = {}
    state: tuple[list[Any], dict[str, Any]] | None = None
    has_path: bool = False

    @property
    def summary(self) -> str:
        """The name of the class and the message."""
        return f"{self.classes[0].rpartition(':')[2].rpartition('.')[2]}: {self.text}"


class Partial:
    """Stands for an attribute of a stored exception, with those of its own attributes that are stored."""

    def __init__(self, path: str, fields: dict[str, Any], original: Any, on_unstored: OnUnstored) -> None:
        vars(self).update(fields, _path=path, _original=original, _on_unstored=on_unstored)

    def __repr__(self) -> str:
        return f"<{self._path} of a stored exception>"

    def __bool__(self) -> bool:
        return bool(vars(self).get("ok", True))  # a response of requests is false after an error

    def __getattr__(self, name: str) -> Any:
        if name == "json" and isinstance(text := vars(self).get("text"), str):
            return lambda **options: json.loads(text, **options)
        if not name.startswith("_"):
            self._on_unstored(f"{self._path}.{name}", self._original is not None)
            if self._original is not None:
                return getattr(self._original, name)
        raise AttributeError(f"{name!r} is not stored with the exception")


class _Headers(dict[str, str]):
    """The headers of a stored response. Their names are not case-sensitive."""

    def __getitem__(self, name: str) -> str:
        return super().__getitem__(name.lower())

    def __contains__(self, name: object) -> bool:
        return super().__contains__(str(name).lower())

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


# ── storing ──


def capture(error: BaseException, depth: int = MAX_DEPTH) -> StoredError:
    """Describe an exception as JSON data."""
    kind = type(error)
    classes = [_path_of(base) for base in kind.__mro__ if issubclass(base, Exception)]
    stored = StoredError(classes, _text_of(error), has_path=_has_path(kind))
    args = list(OSError.__reduce__(error)[1] if isinstance(error, OSError) else error.args)
    plain_attributes = {name: value for name, value in vars(error).items() if _is_plain(value)}
    stored.attributes = plain_attributes if _is_plain(plain_attributes) else {}
    if len(stored.attributes) == len(vars(error)) and _is_plain(args):
        stored.args = args
        with suppress(MissingClass):
            if type(rebuild(stored)) is not kind:
                stored.args = None
    if stored.args is None or error.__cause__ is not None:
        fields = vars(error) | ({} if error.__cause__ is None else {"__cause__": error.__cause__})
        budget = [MAX_BYTES]
        stored.state = (
            [_freeze_field("", value, depth, budget) for value in args],
            {name: _freeze_field(name, value, depth, budget) for name, value in fields.items()},
        )
    return stored


def _freeze_field(name: str, value: Any, depth: int, budget: list[int]) -> Any:
    """Return the stored form of an argument or attribute, and subtract its size from the only item of ``budget``."""
    with suppress(Exception):  # the value is of another type, or reading it has run the user's code
        is_response = name == "response" and not isinstance(value, dict | list | str | bytes | int | None)
        data = _freeze_response(value) if is_response else _freeze(value, depth)
        size, is_large = len(msgspec.json.encode(data)), is_response or isinstance(value, Exception | list)
        if size <= min(budget[0], MAX_FIELD_BYTES * (4 if is_large else 2)):
            budget[0] -= size
            return data
    return _UNSTORED


def _freeze(value: Any, depth: int) -> Any:
    kind = type(value)
    if kind in (type(None), bool, int, str) or (kind is float and math.isfinite(value)):
        return value
    if isinstance(value, Enum) and value.name in kind.__members__ and _has_path(kind):
        return ["enum", _path_of(kind), value.name]
    for tag, (text_type, as_text, _) in _TEXT_TYPES.items():
        if kind is text_type:
            return [tag, as_text(value)]
    if depth > 0 and isinstance(value, Exception):
        return ["error", msgspec.to_builtins(capture(value, depth - MAX_DEPTH // 3))]
    if depth > 0 and kind in (list, tuple, dict) and len(value) <= MAX_FIELD_BYTES:
        items = [list(pair) for pair in value.items()] if kind is dict else value
        return [kind.__name__, *(_freeze(item, depth - 1) for item in items)]
    raise TypeError(kind)


def _freeze_response(response: Any) -> list[Any]:
    fields = {}
    for name in _RESPONSE_FIELDS:
        with suppress(Exception):
            value = getattr(response, name)
            if isinstance(value, int | str | None) and len(msgspec.json.encode(value)) <= 3 * MAX_FIELD_BYTES:
                fields[name] = value
    headers = None
    with suppress(Exception):
        pairs = ((str(name).lower(), str(value)) for name, value in response.headers.items())
        headers = {name: value for name, value in pairs if "cookie" not in name}
    return ["response", fields, headers if _is_plain(headers) else None]


def _is_plain(value: Any) -> bool:
    """Return whether a value is small, and comes back from JSON with the same types."""
    try:
        data = msgspec.json.encode(value)
        return len(data) <= MAX_FIELD_BYTES and repr(msgspec.json.decode(data)) == repr(value)
    except Exception:  # the representation of a user's object may raise anything
        return False


def _text_of(error: BaseException) -> str:
    try:
        return storable(str(error)[:MAX_TEXT])
    except Exception:  # __str__ is user code
        return ""


# ── rebuilding ──


def rebuild(stored: StoredError, original: Any = None, on_unstored: OnUnstored | None = None) -> Exception:
    """Return a copy of the exception, or a StepFailed that the same ``except`` clauses catch.

    The attributes that are not stored refer to those of ``original``, if there is one. Raises MissingClass.
    """
    classes = [_find_exception_class(path) for path in stored.classes]
    if classes[0] is None and stored.has_path and not _may_be_imported(stored.classes[0].partition(":")[0]):
        raise MissingClass(stored.classes[0])
    is_complete = False

    def report(path: str, has_value: bool) -> None:
        if is_complete and on_unstored is not None:  # the comparison of the messages below reads attributes too
            on_unstored(path, has_value)

    args, attributes = stored.args, stored.attributes
    if stored.state is not None:
        args = [_thaw(data, "args", None, report) for data in stored.state[0]]
        original_fields = {} if original is None else vars(original) | {"__cause__": original.__cause__}
        attributes = {
            name: _thaw(data, name, original_fields.get(name), report) for name, data in stored.state[1].items()
        }
    error = _exact_copy(classes[0], args, attributes, stored.text) or _combined_copy(classes, attributes, stored)
    is_complete = True
    return error


def _exact_copy(kind: type | None, args: list[Any] | None, attributes: dict[str, Any], text: str) -> Exception | None:
    if kind is not None and args is not None:
        with suppress(Exception):
            error = _instantiate(kind, args, attributes)
            if _text_of(error) == text:
                return error
    return None


def _combined_copy(classes: list[type | None], attributes: dict[str, Any], stored: StoredError) -> Exception:
    for kind in classes:
        if kind is not None and not issubclass(StepFailed, kind):
            with suppress(Exception):  # some classes cannot be combined
                members = {"__module__": StepFailed.__module__, "__str__": Exception.__str__}
                combined = type(StepFailed.__name__, (StepFailed, kind), members)
                return _instantiate(combined, [stored.summary], attributes)
    return _instantiate(StepFailed, [stored.summary], attributes)


def _instantiate(kind: type[Any], args: list[Any], attributes: dict[str, Any]) -> Exception:
    builtin: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    error: Exception = builtin.__new__(kind, *args)
    builtin.__init__(error, *args)
    vars(error).update(attributes)
    if isinstance(cause := vars(error).pop("__cause__", None), Exception):
        error.__cause__ = cause
    return error


def _thaw(data: Any, path: str, original: Any, on_unstored: OnUnstored) -> Any:
    if not isinstance(data, list):
        return data
    tag, *parts = data
    if tag in _TEXT_TYPES:
        return _TEXT_TYPES[tag][2](parts[0])
    if tag in ("list", "tuple", "dict"):
        items = [_thaw(part, path, None, on_unstored) for part in parts]
        return items if tag == "list" else tuple(items) if tag == "tuple" else dict(items)
    if tag == "error":
        return rebuild(msgspec.convert(parts[0], StoredError), original, on_unstored)
    if tag == "enum":
        kind = _find_by_path(parts[0])
        if isinstance(kind, type) and issubclass(kind, Enum) and parts[1] in kind.__members__:
            return kind[parts[1]]
        if kind is not None or not _may_be_imported(parts[0].partition(":")[0]):
            raise MissingClass(f"{parts[0]}.{parts[1]}")
    fields = parts[0] | ({} if parts[1] is None else {"headers": _Headers(parts[1])}) if tag == "response" else {}
    return Partial(path, fields, original, on_unstored)


# ── classes ──


def _path_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _has_path(kind: type) -> bool:
    """Return whether another process can find the class by its path. Each process has its own main module."""
    return kind.__module__ not in ("__main__", "__mp_main__") and _find_by_path(_path_of(kind)) is kind


def _find_by_path(path: str) -> Any:
    module, _, qualified_name = path.partition(":")
    target: Any = sys.modules.get(module)
    for part in qualified_name.split("."):
        target = getattr(target, "__dict__", {}).get(part)
    return target


def _may_be_imported(module: str) -> bool:
    """Return whether a module exists and is not loaded yet, as when only the step's function imports it."""
    parts = module.split(".")
    prefixes = (".".join(parts[:length]) for length in range(1, len(parts) + 1))
    first_unloaded = next((prefix for prefix in prefixes if prefix not in sys.modules), None)
    try:
        return first_unloaded is not None and find_spec(first_unloaded) is not None
    except (ImportError, ValueError):
        return False


def _find_exception_class(path: str) -> type | None:
    target = _find_by_path(path)
    if isinstance(target, type) and issubclass(target, Exception):
        return target
    # A class that is defined in a function has no path. Its latest definition is the last subclass of its base.
    matches = [kind for kind in _subclasses(Exception) if _path_of(kind) == path]
    return matches[-1] if matches else None


def _subclasses(base: type[Exception]) -> Iterator[type[Exception]]:
    for kind in type.__subclasses__(base):
        yield kind
        yield from _subclasses(kind)
