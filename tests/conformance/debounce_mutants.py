"""Mutants of debouncing, of keys that a claim releases, and of the claims for batch handlers."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskmq import debounce
from taskmq.message import Message
from taskmq.policy import claim
from taskmq.transport.common.debouncing import Collapsed, Holder
from taskmq.transport.memory import MemoryTransport, transport
from taskmq.transport.memory.records import TaskRecord
from tests.conformance.mutants import mutant, wrap


def _change_holder(patch: pytest.MonkeyPatch, change: Any) -> None:
    """Let the store see ``change(holder, task, message, now)`` as the holder of a key."""

    def holder_of(original: Any, store: MemoryTransport, message: Message) -> Holder | None:
        holder = original(store, message)
        return holder and change(holder, store._tasks[holder.id], message, store.now())

    wrap(patch, MemoryTransport, "_unfinished_holder", holder_of)


# ── debounce ──


@mutant("debounce")
def debounce_never_collapses(patch: pytest.MonkeyPatch) -> None:
    _change_holder(patch, lambda holder, *_: holder._replace(claimed=True))


@mutant("debounce")
def debounce_keeps_the_first_arguments(patch: pytest.MonkeyPatch) -> None:
    def add(original: Any, collapsed: Collapsed, message: Message, holder: Holder | None, now: int) -> None:
        if holder is None or holder.claimed:
            original(collapsed, message, holder, now)

    wrap(patch, Collapsed, "_add", add)


@mutant("debounce")
def debounce_ignores_max_wait(patch: pytest.MonkeyPatch) -> None:
    _change_holder(patch, lambda holder, task, message, now: holder._replace(created_at=now))


@mutant("debounce")
def debounce_moves_an_overdue_task_to_the_end(patch: pytest.MonkeyPatch) -> None:
    _change_holder(patch, lambda holder, task, message, now: holder._replace(available_at=now + 1))


@mutant("debounce")
def debounce_replaces_a_retrying_task(patch: pytest.MonkeyPatch) -> None:
    _change_holder(patch, lambda holder, task, *_: holder._replace(claimed=task.location == task.RUNNING))


@mutant("debounce")
def debounce_overtakes_by_priority(patch: pytest.MonkeyPatch) -> None:
    _change_holder(patch, lambda holder, task, message, now: holder._replace(priority=message.priority))


@mutant("debounce")
def debounce_runs_two_tasks_of_a_key_concurrently(patch: pytest.MonkeyPatch) -> None:
    def accept(original: Any, store: MemoryTransport, message: Message, now: int) -> None:
        original(store, replace(message, partition=None) if message.debounce else message, now)

    wrap(patch, MemoryTransport, "_accept", accept)


@mutant("debounce")
def debounce_shares_idempotency_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(debounce, "stored_key", lambda handler, key: key)


@mutant("debounce")
def claim_releases_no_key(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transport, "claim_releases", lambda expiry, message: False)


@mutant("debounce")
def key_until_started_is_not_stored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transport, "key_expiry", lambda message, now: None)


# ── batches ──


@mutant("batches")
def batches_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(claim, "take_batches", lambda *_: None)


@mutant("batches")
def batch_exceeds_its_size(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, claim, "take_batches", lambda original, picks, _, spec_of: original(picks, lambda *_: 99, spec_of))


@mutant("batches")
def batch_mixes_handlers(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, claim, "take_batches", lambda original, picks, size_of, _: original(picks, size_of, lambda *_: 0))


@mutant("batches")
def batch_followers_unbounded(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, claim, "take_batches", lambda original, *args: original(*args, 1_000_000))


@mutant("batches")
def batch_blames_only_its_head(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TaskRecord, "together", property(lambda task: False, lambda task, value: None))
