"""Detect an optional store protocol by one marker method. ``features.py`` is the public module for this.

The check is structural, so a store needs no base class, and a wrapper that forwards attributes keeps its store's
features. This module is separate from ``features.py`` because the modules that define the protocols use it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from taskmq.errors import ConfigError

if TYPE_CHECKING:
    from typing_extensions import TypeIs

F = TypeVar("F")

MARKERS: dict[object, str] = {}
"""The name of each optional protocol's marker method."""


def marked_by(method: str) -> Callable[[type[F]], type[F]]:
    """Declare an optional protocol, which a store implements if it has this method."""

    def register(feature: type[F]) -> type[F]:
        MARKERS[feature] = method
        return feature

    return register


# ``feature`` is annotated as a callable because type checkers reject a protocol class as ``type[F]``.
def supports(store: object, feature: Callable[..., F]) -> TypeIs[F]:
    """Return whether the store implements an optional protocol."""
    if feature not in MARKERS:
        raise TypeError(f"{feature!r} is not an optional store protocol: pass one from taskmq.transport.features")
    return getattr(store, MARKERS[feature], None) is not None


def require(store: object, feature: Callable[..., F], message: str) -> F:
    """Return the store as ``feature``, or raise ConfigError with ``message`` if it does not implement the protocol."""
    if supports(store, feature):
        return store
    raise ConfigError(message)
