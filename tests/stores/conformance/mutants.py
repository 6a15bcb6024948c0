"""Faults in the SQL store and in the rules, which prove that the suite can fail.

A mutant is a function that injects its fault with a monkeypatch. ``@mutant`` names the scenario families that must
detect it. The mutants are in the ``*_mutants.py`` modules. A mutant that only crashes the store proves nothing, so its
test fails.
"""

from collections.abc import Callable
from typing import Any

import pytest

Mutation = Callable[[pytest.MonkeyPatch], None]
MUTANTS: dict[str, tuple[tuple[str, ...], Mutation]] = {}


def mutant(*families: str) -> Callable[[Mutation], Mutation]:
    """Register a fault, and who must notice it."""

    def register(plant: Mutation) -> Mutation:
        assert plant.__name__ not in MUTANTS
        MUTANTS[plant.__name__] = (families, plant)
        return plant

    return register


def wrap(patch: pytest.MonkeyPatch, owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Replace a function by ``around(original, *arguments)``."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *args, **kwargs: around(original, *args, **kwargs))
