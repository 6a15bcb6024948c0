"""Keep the earlier names of renamed class members working."""

from __future__ import annotations


def add_aliases(cls: type, /, **current_names: str) -> None:
    """Make each keyword another name for the method, property or slot that its value names."""
    for old_name, current_name in current_names.items():
        setattr(cls, old_name, vars(cls)[current_name])
