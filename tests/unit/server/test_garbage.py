"""Full garbage collections are postponed while large bodies are in memory, but not forever."""

import gc
from contextlib import ExitStack

import pytest

from taskmq._server import garbage


def full_collection_count() -> int:
    return gc.get_stats()[2]["collections"]


def test_no_full_collection_runs_until_the_last_block_ends() -> None:
    collections, thresholds = garbage.FullCollections(), gc.get_threshold()
    with ExitStack() as second:
        with collections.postpone():
            second.enter_context(collections.postpone())
        before = full_collection_count()
        lists = [[] for _ in range(500_000)]
        assert full_collection_count() == before
        del lists
    assert gc.get_threshold() == thresholds


def test_overlapping_blocks_cannot_postpone_a_collection_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "MAX_POSTPONEMENT", -1.0)
    collections = garbage.FullCollections()
    with collections.postpone():
        before = full_collection_count()
        with collections.postpone():
            assert full_collection_count() == before + 1
