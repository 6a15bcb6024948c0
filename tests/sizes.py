"""Test sizes. ``make test`` uses the small ones; ``make test-all`` sets TASKMQ_TEST_ALL and uses the large ones."""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Iterator, Sequence
from typing import TypeVar

import pytest

T = TypeVar("T")

TEST_ALL = bool(os.environ.get("TASKMQ_TEST_ALL"))

exhaustive = pytest.mark.exhaustive
"""Marks a test that only ``make test-all`` runs, because it repeats another one with a different driver or size."""


every_nth_case = pytest.mark.every_nth_case
"""``@every_nth_case(3)`` makes ``make test`` run only the first, fourth, seventh … case of a parametrized test."""

_VARIANT_STORE = re.compile(r"mariadb|redis-cluster|nolua")
"""The stores that share most of their code with PostgreSQL or Redis, as they appear in the id of a test's case."""
_VARIANT_SHARE = 3


def size(small: T, large: T) -> T:
    """Return ``large`` under ``make test-all``, and ``small`` otherwise."""
    return large if TEST_ALL else small


def repetitions(items: Sequence[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the tests that only ``make test-all`` runs.

    Besides the marked tests, these are the cases on a variant store, for two of three tests that run on other stores
    too. The sample depends only on the names of the tests.
    """
    cases_by_test: dict[str, list[pytest.Item]] = {}
    for item in items:
        cases_by_test.setdefault(item.nodeid.partition("[")[0].partition("@")[0], []).append(item)
    for test, cases in cases_by_test.items():
        yield from (case for case in cases if case.get_closest_marker("exhaustive"))
        cases = [case for case in cases if not case.get_closest_marker("exhaustive")]
        variants = [case for case in cases if hasattr(case, "callspec") and _VARIANT_STORE.search(case.callspec.id)]
        if cases and (marker := cases[0].get_closest_marker("every_nth_case")):
            yield from (case for index, case in enumerate(cases) if index % marker.args[0])
        elif len(variants) < len(cases) and zlib.crc32(test.encode()) % _VARIANT_SHARE:
            yield from variants
