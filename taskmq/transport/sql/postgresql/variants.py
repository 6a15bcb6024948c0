"""Switch statements to the variants that stay fast while an old snapshot keeps dead rows.

A backup or a long report keeps PostgreSQL from removing dead rows, over which the usual statements then step. Fragments
of these statements therefore have a *variant* (bookmarks.py and newest_rows.py), which returns the same rows at a
higher but constant cost. Choosing the wrong one costs only time.
"""

from __future__ import annotations

from enum import StrEnum

STAMP = "/* stamp */"
"""Begins the assignments of an UPDATE of tasks, and sets ``tx`` if that column exists. This saves a trigger's write."""

_variants: dict[str, str] = {}
_stamps = {STAMP: "tx=txid_current(),"}


class Mode(StrEnum):
    """The form in which statements are sent."""

    UNSTAMPED = "the database has no bookmarks, or that is not known yet"
    STAMPED = "no snapshot is old"
    VARIANTS = "a snapshot is old"


def with_variant(fragment: str, variant: str) -> str:
    """Register the variant of a fragment, and return the fragment. Both must mean the same wherever it occurs."""
    _variants[fragment] = variant
    return fragment


def with_stamp(marker: str, assignment: str) -> str:
    """Register another marker like ``STAMP``, and return it."""
    _stamps[marker] = assignment
    return marker


def text_in(mode: Mode, statement: str) -> str:
    """Return the text of a statement in this mode."""
    if mode is Mode.VARIANTS:
        for fragment in sorted(_variants, key=len, reverse=True):  # a variant may contain shorter fragments
            statement = statement.replace(fragment, _variants[fragment])
    if mode is not Mode.UNSTAMPED:
        for marker, assignment in _stamps.items():
            statement = statement.replace(marker, assignment)
    return statement
