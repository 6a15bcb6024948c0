"""Rank the customers of a queue by the share of their budgets that is left, without reading their tasks."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache
from heapq import nsmallest

from taskmq._model.queue import Budget
from taskmq._rules import partition_budget
from taskmq._rules.budget import Spending
from taskmq._rules.fixed_periods import period_at
from taskmq._rules.partition_budget import Account
from taskmq._rules.partition_settings import BudgetSetting

NEAR_SHARE = 0.2
"""A customer is near its budget if at most this share of it is left, including the credit."""


@dataclass(slots=True)
class _Customer:
    """A ``partition_budget.Customer``."""

    budget: Budget | None
    account: Account | None
    spending: Spending | None = None
    declared_budget: BudgetSetting = None
    running_count: int = 0


def rank_near_budget[Text](
    rows: Iterable[tuple[str, BudgetSetting, Account | None, Text | None]],
    decode_spending: Callable[[Text], Spending],
    now: int,
    count: int,
) -> list[str]:
    """Return the result of ``Store.customers_near_budget``. A row has a name, a budget, an account and charges."""
    period_start = cache(lambda budget: period_at(budget, now)[0])
    shares: list[tuple[float, str]] = []
    for code, budget, account, charges in rows:
        if not budget:
            continue
        # Decoding the charges takes most of the time, and a current counter makes them unnecessary.
        if account is not None and budget._is_fixed and account.period_start == period_start(budget):
            remaining = max(0, budget.amount - account.period_total) + account.credit
        else:
            spending = None if charges is None else decode_spending(charges)
            remaining = partition_budget.remaining(_Customer(budget, account, spending), now)
        if (share := remaining / budget.amount) <= NEAR_SHARE:
            shares.append((share, code))
    return [code for _, code in nsmallest(count, shares)]
