"""Mutants of visibility: capability-filtered claims and inspection."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from taskmq._stores.base import Claim
from taskmq._stores.sql.sqlite.memory import MemoryStore
from tests.stores.conformance.mutants import mutant, wrap

# ── progress, counts, watching ──


@mutant("progress")
def progress_dropped(patch: pytest.MonkeyPatch) -> None:
    def extend(original: Any, store: Any, params: Any) -> Any:
        return original(store, replace(params, items=[replace(item, progress=None) for item in params.items]))

    wrap(patch, MemoryStore, "extend", extend)


@mutant("stats")
def stopped_ignored_in_the_list_of_partitions(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryStore, "partitions", lambda f, store, queue, codes=(), *, stopped=False: f(store, queue, codes))


# ── claims of some handlers, and waits for a task ──


def _change_claims(patch: pytest.MonkeyPatch, **changes: Any) -> None:
    def claim(original: Any, store: MemoryStore, params: Claim) -> Any:
        return original(store, structs.replace(params, **changes))

    wrap(patch, MemoryStore, "claim", claim)


@mutant("capabilities")
def capabilities_ignored(patch: pytest.MonkeyPatch) -> None:
    _change_claims(patch, handlers=None)


@mutant("capabilities")
def capability_for_keys_ignored(patch: pytest.MonkeyPatch) -> None:
    _change_claims(patch, keys=True)


@mutant("watch")
def watch_waits_for_a_deleted_task(patch: pytest.MonkeyPatch) -> None:
    def watch(original: Any, store: MemoryStore, task_id: str, timeout: float) -> bool:
        return store.get([task_id])[0] is not None and bool(original(store, task_id, timeout))

    wrap(patch, MemoryStore, "watch", watch)
