"""Mutants of a queue's max_queued and rate, including checks that read their state too early."""

import threading
import time
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from taskmq._model.queue import Rate
from taskmq._rules import queue_rate
from taskmq._stores.sql.operations import claim as claim
from taskmq._stores.sql.operations import enqueue as enqueue
from taskmq._stores.sql.sqlite.memory import MemoryStore
from tests.stores.conformance.mutants import mutant, wrap

# ── rates ──


@mutant("rates")
def rate_burst_ignored(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, queue_rate, "level_at", lambda f, limit, *args: f(replace(limit, burst=None), *args))


@mutant("rates")
def rate_window_is_a_bucket(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Rate, "is_window", property(lambda _: False))


@mutant("rates")
def rate_bucket_overfull(patch: pytest.MonkeyPatch) -> None:
    def level_at(original: Any, limit: Rate, level: int | None, since: int, now: int) -> int:
        if level is None:
            return int(original(limit, level, since, now))
        return level + max(0, now - since) * limit.count

    wrap(patch, queue_rate, "level_at", level_at)


@mutant("rates")
def rate_fraction_of_a_token_lost(patch: pytest.MonkeyPatch) -> None:
    def level_at(original: Any, limit: Rate, level: int | None, since: int, now: int) -> int:
        exact, token = original(limit, level, since, now), round(limit.per * 1e6)
        return int(exact // token * token)

    wrap(patch, queue_rate, "level_at", level_at)


# ── what a worker leaves to others ──


@mutant("leaving")
def claims_get_what_they_leave_out(patch: pytest.MonkeyPatch) -> None:
    def claim(original: Any, store: Any, params: Any) -> Any:
        return original(store, msgspec.structs.replace(params, without=()))

    wrap(patch, MemoryStore, "claim", claim)


@mutant("leaving")
def waits_see_what_claims_leave_out(patch: pytest.MonkeyPatch) -> None:
    def wait(original: Any, store: Any, params: Any) -> Any:
        return original(store, replace(params, without=()))

    wrap(patch, MemoryStore, "wait", wait)


@mutant("shares")
def changed_plan_does_not_reach_waiting_partitions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("taskmq._rules.partition_settings.change_plan", lambda *_: None)


# ── max_queued, and concurrent claims ──


@mutant("queued")
def max_queued_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(enqueue, "check_queue_room", lambda *_: None)


@mutant("crowds")
def max_running_read_before_the_lock(patch: pytest.MonkeyPatch) -> None:
    """Count the running tasks before the claim's transaction, so that concurrent claims see the same number."""
    thread_state = threading.local()

    def claim_tasks(original: Any, store: MemoryStore, params: Any) -> Any:
        thread_state.running = {stats.name: stats.running for stats in store.stats()}
        time.sleep(0.001)
        return original(store, params)

    def room(original: Any, row: Any, now: int) -> Any:
        running, row.running = row.running, getattr(thread_state, "running", {}).get(row.name, row.running)
        try:
            return original(row, now)
        finally:
            row.running = running

    wrap(patch, MemoryStore, "claim", claim_tasks)
    wrap(patch, claim, "_room", room)
