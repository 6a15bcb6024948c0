"""Mutants of checkpoints, suspensions and messages."""

from typing import Any

import pytest

from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq._stores.values.checkpoints import Sent
from tests.stores.conformance.mutants import mutant, wrap


@mutant("checkpoints")
def save_folds_the_case_of_keys(patch: pytest.MonkeyPatch) -> None:
    def save(original: Any, store: Any, delivery: Any, values: Any) -> Any:
        return original(store, delivery, {key.lower(): data for key, data in values.items()})

    wrap(patch, MemoryStore, "save_checkpoints", save)


@mutant("checkpoints")
def replay_forgets_checkpoints(patch: pytest.MonkeyPatch) -> None:
    def replay(original: Any, store: Any, task_ids: Any, queue: Any = None) -> Any:
        store.replace_checkpoints("", {task_id: {} for task_id in task_ids})
        return original(store, task_ids, queue)

    wrap(patch, MemoryStore, "replay", replay)


@mutant("checkpoints")
def finished_task_accepts_a_message(patch: pytest.MonkeyPatch) -> None:
    def send(original: Any, *args: Any) -> Any:
        sent = original(*args)
        return Sent("stored") if sent.status == "finished" else sent

    wrap(patch, MemoryStore, "send_message", send)


@mutant("checkpoints")
def run_now_changes_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryStore, "end_delays", lambda store, task_ids: [True] * len(task_ids))
