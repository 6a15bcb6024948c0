"""Test sizes. ``make test`` uses the small ones; ``make test-all`` sets TASKMQ_TEST_ALL and uses the large ones."""

from __future__ import annotations

import os
from typing import TypeVar

import pytest

T = TypeVar("T")

TEST_ALL = bool(os.environ.get("TASKMQ_TEST_ALL"))

exhaustive = pytest.mark.exhaustive
"""Marks a test that only ``make test-all`` runs, because it repeats another one with a different driver or size."""


def size(small: T, large: T) -> T:
    """Return ``large`` under ``make test-all``, and ``small`` otherwise."""
    return large if TEST_ALL else small
