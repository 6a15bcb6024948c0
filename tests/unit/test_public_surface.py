"""The public surface changes only on purpose."""

from __future__ import annotations

from tests.public_surface import SNAPSHOT, describe


def test_public_surface_matches_its_snapshot():
    pinned, current = set(SNAPSHOT.read_text().splitlines()), set(describe())
    assert sorted(pinned - current) == [], "removed or changed: programs written against a release may break"
    assert sorted(current - pinned) == [], "added: run python -m tests.public_surface if that is intended"
