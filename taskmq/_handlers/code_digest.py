"""Identify the code of a function, so that a worker can tell whether a producer has run another version of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, cast
from zlib import crc32

from taskmq.queue import Limit, Rate

_CONSTANT_TYPES = (str, bytes, int, float, type(None), Limit, Rate)
_CACHED_FUNCTION_TYPE = type(cache(abs))
_MAX_DEPTH = 20


def code_digest(function: Callable[..., object]) -> str:
    """Return eight hexadecimal digits that depend on a function, and on the constants and helpers that it names now."""
    return f"{crc32(_describe(function, set(), 0).encode()):08x}"


def _describe(value: object, visited_ids: set[int], depth: int) -> str:
    """Return a text that is the same in every process, and has no file names or line numbers."""
    if issubclass(type(value), _CONSTANT_TYPES):  # isinstance would evaluate a lazy object, such as Django's settings
        return repr(value)
    if id(value) in visited_ids or depth > _MAX_DEPTH:
        return ""
    if type(value) in (list, dict, FunctionType) or is_dataclass(type(value)):
        visited_ids.add(id(value))
    parts = [_describe(part, visited_ids, depth + 1) for part in _parts_of(value)]
    return f"({','.join(sorted(parts) if type(value) in (set, frozenset, dict) else parts)})"


def _parts_of(value: object) -> Iterator[object]:
    if type(value) is FunctionType:
        yield from (value.__code__, value.__defaults__, value.__kwdefaults__)
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                yield cell.cell_contents
        yield from _named_values(value)
    elif type(value) is CodeType:
        yield from (value.co_code, value.co_names, value.co_consts)
    elif type(value) is MethodType or type(value) is staticmethod or type(value) is classmethod:
        yield value.__func__
    elif type(value) is partial:
        yield from (value.func, value.args, value.keywords)
    elif type(value) is dict:
        yield from value.copy().items()
    elif type(value) is list or type(value) is tuple or type(value) is set or type(value) is frozenset:
        yield from tuple(value)
    elif type(value) is _CACHED_FUNCTION_TYPE:
        yield vars(value)["__wrapped__"]
    elif is_dataclass(type(value)):
        yield from (getattr(value, field.name, None) for field in fields(cast(Any, value)))
        yield vars(type(value)).get("__call__")
    elif type(method := vars(type(value)).get("__call__")) is FunctionType:
        yield method


def _named_values(function: FunctionType) -> Iterator[object]:
    """Yield the globals that a function names, and the attributes that it names of modules and classes among them."""
    names = function.__code__.co_names
    values = list(map(function.__globals__.get, names))
    owners = [value for value in values if issubclass(type(value), ModuleType | type)]
    for value in (*values, *(vars(owner).get(name) for owner in owners for name in names)):
        if type(value) is not FunctionType or _package_of(value) == _package_of(function):
            yield value


def _package_of(function: FunctionType) -> str:
    return (function.__module__ or "").partition(".")[0]
