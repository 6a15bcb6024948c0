"""The public surface changes only on purpose."""

import inspect
from typing import get_type_hints

from tests.release.public_surface import SNAPSHOT, describe, documented_objects, public_objects


def test_public_surface_matches_its_snapshot():
    pinned, current = set(SNAPSHOT.read_text().splitlines()), set(describe())
    assert sorted(pinned - current) == [], "removed or changed: programs written against a release may break"
    assert sorted(current - pinned) == [], "added: run python -m tests.release.public_surface if that is intended"


def test_snapshot_has_every_object_of_the_api_reference():
    pinned_names = {line.split()[1].partition("(")[0] for line in SNAPSHOT.read_text().splitlines()}
    assert len(documented_objects()) > 100
    assert sorted(documented_objects() - pinned_names) == []


def test_every_public_annotation_can_be_evaluated():
    evaluated_names, errors = [], {}
    for name, value in public_objects():
        target = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
        if inspect.isclass(target) or inspect.isfunction(target):
            try:
                get_type_hints(target)
            except (NameError, TypeError) as error:
                errors[name] = str(error)
            evaluated_names.append(name)
    assert errors == {}
    assert len(evaluated_names) > 500
