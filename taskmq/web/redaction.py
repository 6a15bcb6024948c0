"""Arguments and results as people may see them: values of names like ``password`` are hidden."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from re import Pattern
from typing import Any

import msgspec

HIDE = re.compile(r"passw|secret|token|api[-_]?key|authorization|credential|private[-_]?key", re.IGNORECASE)
COVER = "•••"


def covered(value: Any, hide: Pattern[str]) -> Any:
    """The value with a cover over what names say is secret."""
    if isinstance(value, dict):
        return {name: COVER if hide.search(str(name)) else covered(one, hide) for name, one in value.items()}
    if isinstance(value, list):
        return [covered(one, hide) for one in value]
    return value


def covered_by_position(args: list[Any], function: Callable[..., Any], hide: Pattern[str]) -> list[Any]:
    """Positional arguments are stored without names; those of the function's parameters say which are secret."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # some callables in C tell nothing about themselves
        return args
    names = [one.name for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    names += [next((one.name for one in parameters if one.kind is one.VAR_POSITIONAL), "")] * len(args)
    return [COVER if hide.search(name) else value for name, value in zip(names, args, strict=False)]


def as_call(args: list[Any], kwargs: dict[str, Any], hide: Pattern[str], between: str = ", ") -> str:
    """Arguments as somebody would write them in a call."""
    positional = [msgspec.json.encode(covered(value, hide)).decode() for value in args]
    named = [f"{name}={msgspec.json.encode(value).decode()}" for name, value in covered(kwargs, hide).items()]
    return between.join([*positional, *named]) or "none"


def as_json(value: Any, hide: Pattern[str]) -> str:
    """For people."""
    return msgspec.json.format(msgspec.json.encode(covered(value, hide)), indent=2).decode()
