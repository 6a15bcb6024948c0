"""Mutants of budgets, pauses of limit keys, and changes to live partitions."""

from __future__ import annotations

from typing import Any

import pytest

from taskmq.policy import budget
from taskmq.policy.budget import Spending
from taskmq.policy.limits import LimitedKey
from taskmq.transport.memory import MemoryTransport
from taskmq.transport.memory.limits import Limits
from tests.conformance.mutants import mutant, wrap


@mutant("budgets")
def budget_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Spending, "spent", lambda *_: 0)


@mutant("budgets")
def budget_forgets_costs_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(budget, "charge_lifetime", lambda period: period * 9 // 10)


@mutant("budgets")
def small_tasks_of_another_handler_overtake(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Spending, "_reservations_ahead", lambda *_: [])


@mutant("budgets")
def small_tasks_of_the_same_handler_overtake(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(budget, "_may_use_reservation", lambda *_: True)


@mutant("budgets")
def reservations_ignore_priorities(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, Spending, "_reservations_ahead", lambda original, spending, owner, _: original(spending, owner, 0))


@mutant("budgets")
def reservation_outlives_its_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Spending, "cancel", lambda *_: None)


@mutant("budgets")
def reported_cost_ignored(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, LimitedKey, "correct_cost", lambda original, key, limit, _, *times: original(key, limit, None, *times))


@mutant("budgets")
def late_report_reduces_newer_costs(patch: pytest.MonkeyPatch) -> None:
    wrap(
        patch, LimitedKey, "correct_cost", lambda original, key, limit, cost, *_: original(key, limit, cost, key.now, 0)
    )


@mutant("budgets")
def cost_counts_from_the_claim(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, LimitedKey, "correct_cost", lambda original, *arguments: original(*arguments[:-1], None))


@mutant("budgets", "limit_control")
def pause_of_a_key_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LimitedKey, "pause", lambda *_: None)


@mutant("budgets")
def shorter_pause_replaces_a_longer_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LimitedKey, "pause", lambda key, until: setattr(key, "paused_until", until))


@mutant("limit_control")
def resumed_key_returns_no_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LimitedKey, "resume", lambda key: setattr(key, "paused_until", 0))


@mutant("limit_control")
def every_page_of_keys_is_the_first(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, Limits, "busy_keys", lambda original, limits, _: original(limits, ""))


@mutant("limit_control")
def changed_weight_ignored(patch: pytest.MonkeyPatch) -> None:
    def change(original: Any, store: MemoryTransport, queue: str, code: str, _: int, max_running: int) -> Any:
        return original(store, queue, code, None, max_running)

    wrap(patch, MemoryTransport, "change_partition", change)


@mutant("key_rates")
def higher_rate_takes_every_token(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LimitedKey, "_yields_until", lambda *_: 0)
