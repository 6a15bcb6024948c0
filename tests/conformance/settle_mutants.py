"""Mutants of task outcomes: settling, leases, records and keys."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskmq.message import Message
from taskmq.policy import transitions
from taskmq.transport.base import Found, Publish
from taskmq.transport.sql.operations import leases, publish, replacing
from taskmq.transport.sql.operations.settle import SettleBatch
from taskmq.transport.sql.sqlite.memory import MemoryTransport
from tests.conformance.mutants import mutant, wrap

# ── settle and leases ──


@mutant("poison")
def poison_goes_round(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "reason_of_death", lambda attempts, max_attempts, **counts: None)


@mutant("settle")
def reserve_before_settle(patch: pytest.MonkeyPatch) -> None:
    def both(store: Any, settle: Any, reserve: Any) -> Any:
        reserved = store.reserve(reserve)
        return store.settle(settle), reserved

    patch.setattr(MemoryTransport, "settle_and_reserve", both)


# ── ends and records ──


@mutant("inspect")
def find_shows_the_oldest_first(patch: pytest.MonkeyPatch) -> None:
    def find(original: Any, store: Any, params: Any) -> Found:
        page: Found = original(store, params)
        return Found(tasks=page.tasks[::-1], cursor=page.cursor)

    wrap(patch, MemoryTransport, "find", find)


# ── idempotency ──


@mutant("idempotency")
def conflicts_pass_for_duplicates(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Message, "digest", lambda message: "")


@mutant("idempotency")
def batch_stored_one_by_one(patch: pytest.MonkeyPatch) -> None:
    def publish(original: Any, store: Any, params: Publish) -> Any:
        return [receipt for message in params.messages for receipt in original(store, Publish(messages=[message]))]

    wrap(patch, MemoryTransport, "publish", publish)


@mutant("locks")
def locks_never_end(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "lock", lambda f, store, name, owner, ttl: f(store, name, owner, 10**18))


# ── the SQL store's leases and records ──


@mutant("leases")
def lost_leases_are_never_reaped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leases, "reap_cutoff", lambda now, reap_until: 0)


@mutant("leases", "poison")
def reap_charges_no_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leases, "consumes_attempt", lambda **_: False)


@mutant("results")
def results_dropped(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, SettleBatch, "succeed", lambda original, batch, task, _, item: original(batch, task, None, item))


@mutant("retries")
def failed_attempts_are_not_recorded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SettleBatch, "log", lambda *_, **__: None)


def _store_without(patch: pytest.MonkeyPatch, option: str) -> None:
    def new_task(original: Any, row: Any, message: Message, *args: Any) -> Any:
        return original(row, replace(message, **{option: None}), *args)

    wrap(patch, publish, "new_task", new_task)


@mutant("failed_retention")
def failed_retention_ignored(patch: pytest.MonkeyPatch) -> None:
    _store_without(patch, "failed_retention")


@mutant("expiry")
def expired_tasks_run(patch: pytest.MonkeyPatch) -> None:
    _store_without(patch, "expires")


@mutant("cancel")
def cancel_request_forgotten_at_the_end(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SettleBatch, "forced_state", lambda batch, task: None)


@mutant("dead_letters")
def replay_ignores_its_queue(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "replay", lambda original, store, task_ids, queue=None: original(store, task_ids))


@mutant("idempotency")
def keys_never_freed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SettleBatch, "_free_key", lambda *_: None)


@mutant("replacing")
def replaced_task_is_not_cancelled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replacing.control, "cancel", lambda *_: {})
