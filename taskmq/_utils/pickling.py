"""Load the pickles that earlier versions have written, for example to an application's cache."""

from __future__ import annotations

from dataclasses import MISSING, fields
from typing import Any, TypeVar

T = TypeVar("T", bound=type)


def unpickles_with_defaults(cls: T) -> T:
    """Make a frozen dataclass with slots use the defaults of the fields that a pickle lacks.

    Such a pickle has the values by position, so add new fields only at the end.
    """
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(instance: Any, values: list[Any]) -> None:
    for position, field in enumerate(fields(instance)):
        if position < len(values):
            value = values[position]
        else:
            value = field.default if field.default_factory is MISSING else field.default_factory()
        object.__setattr__(instance, field.name, value)
