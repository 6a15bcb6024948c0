"""Mutants of task outcomes: settling, leases, records and keys."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._model.message import Message
from taskmq._rules import transitions
from taskmq._stores.base import Enqueue, Found
from taskmq._stores.sql.operations import enqueue as enqueue
from taskmq._stores.sql.operations import leases, replacing
from taskmq._stores.sql.operations.settle import SettleBatch
from taskmq._stores.sql.sqlite.memory import MemoryStore
from tests.stores.conformance.mutants import mutant, wrap

# ── settle and leases ──


@mutant("poison")
def poison_goes_round(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "reason_of_death", lambda attempts, max_attempts, **counts: None)


@mutant("settle")
def claim_before_settle(patch: pytest.MonkeyPatch) -> None:
    def both(store: Any, settle: Any, claim: Any) -> Any:
        claimed = store.claim(claim)
        return store.settle(settle), claimed

    patch.setattr(MemoryStore, "settle_and_claim", both)


# ── ends and records ──


@mutant("inspect")
def find_shows_the_oldest_first(patch: pytest.MonkeyPatch) -> None:
    def find(original: Any, store: Any, params: Any) -> Found:
        page: Found = original(store, params)
        return Found(tasks=page.tasks[::-1], cursor=page.cursor)

    wrap(patch, MemoryStore, "find", find)


# ── idempotency ──


@mutant("idempotency")
def conflicts_pass_for_duplicates(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Message, "digest", lambda message: "")


@mutant("idempotency")
def batch_stored_one_by_one(patch: pytest.MonkeyPatch) -> None:
    def enqueue(original: Any, store: Any, params: Enqueue) -> Any:
        return [receipt for message in params.messages for receipt in original(store, Enqueue(messages=[message]))]

    wrap(patch, MemoryStore, "enqueue", enqueue)


@mutant("locks")
def locks_never_end(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryStore, "lock", lambda f, store, name, owner, ttl: f(store, name, owner, 10**18))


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

    wrap(patch, enqueue, "new_task", new_task)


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
    wrap(patch, MemoryStore, "replay", lambda original, store, task_ids, queue=None: original(store, task_ids))


@mutant("idempotency")
def keys_never_freed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SettleBatch, "_end_key", lambda *_, **__: None)


@mutant("replacing")
def replaced_task_is_not_cancelled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replacing.control, "cancel_locked", lambda *_, **__: {})
