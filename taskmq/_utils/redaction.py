"""Hide the values of names such as ``password`` in arguments and results."""

from __future__ import annotations

import re
from collections.abc import Callable
from re import Pattern
from typing import Any

import msgspec

from taskmq._utils.annotations import signature_of

HIDE = re.compile(r"passw|secret|token|api[-_]?key|authorization|credential|private[-_]?key", re.IGNORECASE)
MASK = "•••"


def redacted(value: Any, hide: Pattern[str]) -> Any:
    """Return a value in which the values of keys that match ``hide`` are masked."""
    if isinstance(value, dict):
        return {name: MASK if hide.search(str(name)) else redacted(one, hide) for name, one in value.items()}
    if isinstance(value, list):
        return [redacted(one, hide) for one in value]
    return value


def redacted_by_position(
    args: list[Any], function: Callable[..., Any], hide: Pattern[str], mask: str | None = MASK
) -> list[Any]:
    """Mask secret positional arguments. They are stored without names, so the function's parameter names are used."""
    names, rest = positional_names(function)
    return [
        mask if hide.search(name) else value for name, value in zip([*names, *[rest] * len(args)], args, strict=False)
    ]


def by_name(args: list[Any], kwargs: dict[str, Any], function: Callable[..., Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return a call with its positional arguments turned into keyword arguments, if each of them has a name."""
    named = dict(zip(positional_names(function)[0], args, strict=False))
    return ([], named | kwargs) if len(named) == len(args) and named.keys().isdisjoint(kwargs) else (args, kwargs)


def positional_names(function: Callable[..., Any]) -> tuple[list[str], str]:
    """Return the names of a function's positional parameters, and the name of its ``*args`` or an empty string."""
    try:
        parameters = signature_of(function).parameters.values()
    except (TypeError, ValueError):  # some C callables have no signature
        return [], ""
    names = [one.name for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    return names, next((one.name for one in parameters if one.kind is one.VAR_POSITIONAL), "")


def as_call(args: list[Any], kwargs: dict[str, Any], hide: Pattern[str], between: str = ", ") -> str:
    """Format arguments as in a function call."""
    positional = [msgspec.json.encode(redacted(value, hide)).decode() for value in args]
    named = [f"{name}={msgspec.json.encode(value).decode()}" for name, value in redacted(kwargs, hide).items()]
    return between.join([*positional, *named]) or "none"


def as_json(value: Any, hide: Pattern[str]) -> str:
    """Format a value as indented JSON, with secrets masked."""
    return msgspec.json.format(msgspec.json.encode(redacted(value, hide)), indent=2).decode()


def call_of(task: Any, handler: Any, hide: Pattern[str] = HIDE, between: str = ", ") -> str:
    """Format a ``TaskInfo``'s arguments with secrets masked. ``handler`` provides their names, and may be None."""
    args, kwargs = task.args, task.kwargs
    if handler is not None:
        args, kwargs = by_name(redacted_by_position(args, handler.names_from, hide), kwargs, handler.names_from)
    return as_call(args, kwargs, hide, between)
