"""Choose the scenarios that ``make test`` runs on a slow store, or on a variant of a store."""

from collections.abc import Callable

import pytest

from tests.stores.scenarios import FAMILIES, scenarios
from tests.support.sizes import CORE_SAMPLE, SAMPLE, every_nth, extended

Tests = dict[str, Callable[..., None]]


def sample_each_family(tests: Tests, step: int, *, others: pytest.MarkDecorator) -> Tests:
    """Leave every n-th test of each family unmarked, and give the others a mark that ``make test`` deselects."""
    seed = CORE_SAMPLE if others is extended else SAMPLE
    for family in FAMILIES:
        if names := [f"test_{name}" for name in scenarios([family]) if f"test_{name}" in tests]:
            for name in set(names) - set(every_nth(family, names, step, seed)):
                others(tests[name])
    return tests
