"""Mutants of task outcomes: settling, leases, records and keys."""

from __future__ import annotations

from typing import Any

import pytest

from taskmq.message import Message
from taskmq.outcome import Defer, Yield
from taskmq.policy import transitions
from taskmq.transport.base import Found, Publish, Renewed, Settlement
from taskmq.transport.memory import MemoryTransport
from taskmq.transport.memory import settle as memory
from taskmq.transport.memory.records import TaskRecord
from tests.conformance.mutants import mutant, wrap

# ── settle and leases ──


@mutant("leases")
def settle_without_epoch_check(patch: pytest.MonkeyPatch) -> None:
    def leased_task(store: Any, delivery: Any) -> TaskRecord | None:
        task: TaskRecord | None = store._tasks.get(delivery.id)
        return task if task and task.location == task.RUNNING else None

    patch.setattr(MemoryTransport, "_leased_task", leased_task)


@mutant("leases")
def extend_answers_stale_leases(patch: pytest.MonkeyPatch) -> None:
    def extend(original: Any, store: Any, params: Any) -> list[Renewed]:
        return [Renewed(renewal.lease_until or store._now(), renewal.cancel) for renewal in original(store, params)]

    wrap(patch, MemoryTransport, "extend", extend)


@mutant("leases")
def lost_leases_are_never_reaped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_reap", lambda *_: 0)


@mutant("leases")
def reap_charges_every_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_assumed_started", staticmethod(lambda queue: set(queue.tasks)))


@mutant("leases", "poison")
def reap_charges_no_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_assumed_started", staticmethod(lambda queue: set()))


@mutant("poison")
def reap_guesses_about_last_attempts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(memory, "consumes_attempt", lambda marked, guessed, **counts: marked or guessed)


@mutant("poison")
def poison_goes_round(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transitions, "reason_of_death", lambda attempts, max_attempts, **counts: None)


def _attempts_after(patch: pytest.MonkeyPatch, kind: type) -> None:
    def settle(original: Any, store: Any, task: TaskRecord, item: Settlement, now: int) -> bool:
        task.attempts += isinstance(item.outcome, kind)
        return bool(original(store, task, item, now))

    wrap(patch, MemoryTransport, "_settle", settle)


@mutant("settle")
def defer_consumes_an_attempt(patch: pytest.MonkeyPatch) -> None:
    _attempts_after(patch, Defer)


@mutant("settle")
def hand_back_consumes_an_attempt(patch: pytest.MonkeyPatch) -> None:
    _attempts_after(patch, Yield)


@mutant("settle")
def reserve_before_settle(patch: pytest.MonkeyPatch) -> None:
    def both(store: Any, settle: Any, reserve: Any) -> Any:
        reserved = store.reserve(reserve)
        return store.settle(settle), reserved

    patch.setattr(MemoryTransport, "settle_and_reserve", both)


# ── ends and records ──


@mutant("results")
def results_dropped(patch: pytest.MonkeyPatch) -> None:
    def finish(original: Any, store: Any, task: TaskRecord, *args: Any) -> None:
        task.result = None
        original(store, task, *args)

    wrap(patch, MemoryTransport, "_finish", finish)


@mutant("results")
def retention_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TaskRecord, "retention", lambda task, state: 86_400_000_000)


@mutant("expiry")
def expired_tasks_run(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_expire", lambda *_: 0)


@mutant("expiry", "cancel")
def deadline_and_cancel_forgotten_at_the_end(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_forced_state", staticmethod(lambda task, now: None))


@mutant("cancel")
def cancel_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_cancel", lambda store, task, now: task and task.visible_state(now))


def _replayed(patch: pytest.MonkeyPatch, *fields: str) -> None:
    def replay(original: Any, store: Any, task: TaskRecord | None, *args: Any) -> bool:
        saved_fields = {field: getattr(task, field, None) for field in fields}
        done = bool(original(store, task, *args))
        for field, value in saved_fields.items() if done else ():
            setattr(task, field, value)
        return done

    wrap(patch, MemoryTransport, "_replay", replay)


@mutant("dead_letters")
def replay_keeps_the_spent_budget(patch: pytest.MonkeyPatch) -> None:
    _replayed(patch, "attempts")


@mutant("dead_letters")
def replay_keeps_counted_expiries(patch: pytest.MonkeyPatch) -> None:
    _replayed(patch, "blamed")


@mutant("inspect")
def find_shows_the_oldest_first(patch: pytest.MonkeyPatch) -> None:
    def find(original: Any, store: Any, params: Any) -> Found:
        page: Found = original(store, params)
        return Found(tasks=page.tasks[::-1], cursor=page.cursor)

    wrap(patch, MemoryTransport, "find", find)


# ── idempotency ──


@mutant("idempotency")
def keys_unchecked_within_a_batch(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "_holder", lambda f, store, message, in_batch, now: f(store, message, {}, now))


@mutant("idempotency")
def conflicts_pass_for_duplicates(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Message, "digest", lambda message: "")


@mutant("idempotency")
def batch_stored_one_by_one(patch: pytest.MonkeyPatch) -> None:
    def publish(original: Any, store: Any, params: Publish) -> Any:
        return [receipt for message in params.messages for receipt in original(store, Publish(messages=[message]))]

    wrap(patch, MemoryTransport, "publish", publish)


@mutant("idempotency")
def keys_freed_when_their_task_ends(patch: pytest.MonkeyPatch) -> None:
    def finish(original: Any, store: Any, task: TaskRecord, *args: Any) -> None:
        original(store, task, *args)
        store._free_key(task)

    wrap(patch, MemoryTransport, "_finish", finish)


@mutant("idempotency")
def keys_never_freed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryTransport, "_free_key", lambda *args, **kwargs: None)


@mutant("locks")
def locks_never_end(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, MemoryTransport, "lock", lambda f, store, name, owner, ttl: f(store, name, owner, 10**18))
