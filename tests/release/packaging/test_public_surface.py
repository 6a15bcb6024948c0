"""The public surface changes only on purpose."""

from tests.release.public_surface import SNAPSHOT, describe, documented_objects


def test_public_surface_matches_its_snapshot():
    pinned, current = set(SNAPSHOT.read_text().splitlines()), set(describe())
    assert sorted(pinned - current) == [], "removed or changed: programs written against a release may break"
    assert sorted(current - pinned) == [], "added: run python -m tests.release.public_surface if that is intended"


def test_snapshot_has_every_object_of_the_api_reference():
    pinned_names = {line.split()[1].partition("(")[0] for line in SNAPSHOT.read_text().splitlines()}
    assert len(documented_objects()) > 100
    assert sorted(documented_objects() - pinned_names) == []
