"""Mutants of budgets, pauses of limit keys, and changes to live partitions."""

from typing import Any

import pytest

from taskmq._model.cost import RunCost
from taskmq._rules import budget, partition_budget
from taskmq._rules.budget import Spending
from taskmq._rules.key_line import KeyLine
from taskmq._rules.key_usage import NEVER, KeyUsage
from taskmq._stores.sql.sqlite.memory import MemoryStore
from tests.stores.conformance.mutants import mutant, wrap


@mutant("budgets")
def budget_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Spending, "room_at", lambda *_: 1)


@mutant("budgets")
def budget_forgets_costs_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(budget, "charge_lifetime", lambda period: period * 9 // 10)


@mutant("budgets")
def small_tasks_overtake(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "_competitors", lambda *_: iter(()))


@mutant("budgets")
def reported_cost_ignored(patch: pytest.MonkeyPatch) -> None:
    estimate = RunCost(key_estimates=1)
    wrap(
        patch, KeyUsage, "correct_cost", lambda original, key, limit, _, *times: original(key, limit, estimate, *times)
    )


@mutant("budgets")
def late_report_reduces_newer_costs(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, KeyUsage, "correct_cost", lambda original, key, limit, cost, *_: original(key, limit, cost, key.now, 0))


@mutant("budgets")
def cost_counts_from_the_claim(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, KeyUsage, "correct_cost", lambda original, *arguments: original(*arguments[:-1], None))


@mutant("budgets", "limit_control")
def pause_of_a_key_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "pause", lambda *_: None)


@mutant("budgets")
def shorter_pause_replaces_a_longer_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "pause", lambda key, until: setattr(key, "paused_until", until))


@mutant("limit_control")
def resumed_key_returns_no_task(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "resume", lambda _: None)


@mutant("limit_control")
def changed_weight_ignored(patch: pytest.MonkeyPatch) -> None:
    def change(original: Any, store: MemoryStore, queue: str, code: str, _: int, max_running: int) -> Any:
        return original(store, queue, code, None, max_running)

    wrap(patch, MemoryStore, "change_partition", change)


@mutant("plans")
def reservation_is_never_released(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(partition_budget, "release", lambda *_: None)


@mutant("plans")
def monthly_usage_is_kept_for_a_day(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        partition_budget, "kept_until", lambda customer: customer.spending.kept_until if customer.spending else 0
    )


@mutant("key_rates")
def higher_rate_takes_every_token(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyLine, "_competitor_fits_at", lambda *_: NEVER)
