"""Mutants of checkpoints, suspensions and messages."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskmq.outcome import Retry, Suspend
from taskmq.transport.memory import MemoryTransport, checkpoints, settle
from taskmq.transport.protocols.checkpoints import Sent
from tests.conformance.mutants import mutant, wrap


@mutant("checkpoints")
def save_ignores_the_epoch(patch: pytest.MonkeyPatch) -> None:
    def save(original: Any, store: Any, delivery: Any, values: Any) -> Any:
        return original(store, replace(delivery, epoch=store._tasks[delivery.id].epoch), values)

    wrap(patch, MemoryTransport, "save_checkpoints", save)


@mutant("checkpoints")
def save_folds_the_case_of_keys(patch: pytest.MonkeyPatch) -> None:
    def save(original: Any, store: Any, delivery: Any, values: Any) -> Any:
        return original(store, delivery, {key.lower(): data for key, data in values.items()})

    wrap(patch, MemoryTransport, "save_checkpoints", save)


@mutant("checkpoints")
def timeout_replaces_a_message(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoints, "is_write_once", lambda key: False)


@mutant("checkpoints")
def replay_forgets_checkpoints(patch: pytest.MonkeyPatch) -> None:
    def replay(original: Any, store: Any, task_ids: Any, queue: Any = None) -> Any:
        store.replace_checkpoints("", {task_id: {} for task_id in task_ids})
        return original(store, task_ids, queue)

    wrap(patch, MemoryTransport, "replay", replay)


@mutant("checkpoints")
def start_over_clears_any_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "replace_checkpoints", lambda store, queue, new: store._checkpoints.update(new))


@mutant("checkpoints")
def checkpoints_outlive_their_task(patch: pytest.MonkeyPatch) -> None:
    def delete(original: Any, store: Any, task: Any) -> None:
        saved_checkpoints = dict(store._checkpoints)
        original(store, task)
        store._checkpoints = saved_checkpoints

    wrap(patch, MemoryTransport, "_delete", delete)


@mutant("checkpoints")
def suspension_consumes_an_attempt(patch: pytest.MonkeyPatch) -> None:
    def settle_one(original: Any, store: Any, task: Any, item: Any, now: int) -> Any:
        if isinstance(item.outcome, Suspend) and item.outcome.key.startswith("sleep:"):
            item = replace(item, outcome=Retry(item.outcome.delay))
        return original(store, task, item, now)

    wrap(patch, MemoryTransport, "_settle", settle_one)


@mutant("checkpoints")
def suspension_misses_an_earlier_message(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(settle, "awaited_keys", lambda values, epoch: ["any"])


@mutant("checkpoints")
def message_wakes_no_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoints, "wakes", lambda writes, values, epoch: False)


@mutant("checkpoints")
def message_leaves_the_partition_blocked(patch: pytest.MonkeyPatch) -> None:
    def resume(original: Any, store: Any, task: Any, now: int) -> None:
        if task.location == task.DUE:
            original(store, task, now)

    wrap(patch, MemoryTransport, "_end_delay", resume)


@mutant("checkpoints")
def message_ends_a_later_retry(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        checkpoints, "wakes", lambda writes, values, epoch: values.get("suspended", "").partition(" ")[2] in writes
    )


@mutant("checkpoints")
def last_message_wins(patch: pytest.MonkeyPatch) -> None:
    def send(original: Any, store: Any, task_id: str, key: str, data: str) -> Any:
        store._checkpoints.get(task_id, {}).pop(key, None)
        return original(store, task_id, key, data)

    wrap(patch, MemoryTransport, "send_message", send)


@mutant("checkpoints")
def finished_task_accepts_a_message(patch: pytest.MonkeyPatch) -> None:
    def send(original: Any, *args: Any) -> Any:
        sent = original(*args)
        return Sent("stored") if sent.status == "finished" else sent

    wrap(patch, MemoryTransport, "send_message", send)


@mutant("checkpoints")
def messages_are_unlimited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoints, "accept_message", lambda key, data, values: {key: data})


@mutant("workflows")
def run_now_starts_a_waiting_step(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoints, "UNKNOWN", 2**63)


@mutant("checkpoints")
def run_now_changes_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "end_delays", lambda store, task_ids: [True] * len(task_ids))
