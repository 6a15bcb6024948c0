"""Decide what one call of a handler costs the budgets of its limit key and its customer (model.md §8).

A *run* is one such call, which ends when the handler returns, raises or is suspended. The task's ``Limit`` has an
estimate of its cost, and the handler can report what it has really spent.

Where taskmq cannot know a cost, the key errs high and the customer errs low. Only workers apply these rules, so they
have no port to Lua. A store gets the result with the settlement. After a crash, it reads the last result from the
task's value ``COST``, which ``stored_cost`` in ``lua/include/partition_budget.lua`` parses too.

A cost is *repeatable* if a later run would report it again without making another call, because it follows a stored
checkpoint, message or result.
"""

from collections.abc import Mapping

import msgspec

from taskmq._model.cost import FREE, RunCost
from taskmq.outcome import Ack, Await, Defer, DeferLimit, Outcome, Suspend

COST = "task:cost"
"""The key of the task's ``CostRecord`` among its values."""
HAS_REPORTED_COST = "task:has-reported"
"""Releases up to 3.0 have stored this value instead, if a run had reported a cost above 0."""


class History(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The costs of a task's earlier runs.

    * ``max_repeatable``: The largest repeatable sum that one of those runs has reported.
    * ``has_had_cost``: Whether one of them has reported a cost above 0.
    * ``has_paid_estimate``: Whether the customer has paid the estimate, which a later cost above 0 refunds.
    """

    max_repeatable: int = 0
    has_had_cost: bool = False
    has_paid_estimate: bool = False


NO_HISTORY = History()
_unreported_costs: dict[type[Outcome], RunCost] = {}
"""The results of ``unreported_cost``, which every settlement of a task with a limit needs."""


class CostRecord(msgspec.Struct, frozen=True, array_like=True):
    """The cost of the run with this epoch so far, and the history that includes that cost."""

    epoch: int
    cost: RunCost
    history: History


class _StoredRecord(msgspec.Struct):
    value: CostRecord


class Reports(msgspec.Struct, frozen=True, gc=False):
    """What a run has reported.

    * ``total``: The sum of its costs, or None without a report.
    * ``repeatable``: The repeatable part of that sum.
    * ``unreported_tries``: The tries of checkpoints that have failed without a report, and are retried.
    """

    total: int | None = None
    repeatable: int = 0
    unreported_tries: int = 0


NO_REPORTS = Reports()


def charge_run(
    history: History,
    reports: Reports,
    outcome: Outcome | None,
    *,
    has_worked: bool = False,
    is_interrupted: bool = False,
) -> tuple[RunCost, History]:
    """Return the cost of a run, and the history for the next one.

    ``outcome`` is None if the run was stopped or has not ended. ``has_worked`` says whether the run has finished a
    checkpoint or moved a cursor. ``is_interrupted`` says whether it waits for the next try of a checkpoint, or was
    handed back by a worker that shuts down.
    """
    if reports.total is not None:
        has_cost = reports.total > 0
        return reported_cost(history, reports), History(
            max(reports.repeatable, history.max_repeatable),
            history.has_had_cost or has_cost,
            history.has_paid_estimate and not has_cost,
        )
    is_done = isinstance(outcome, Ack | Await)
    has_ended_normally = isinstance(outcome, Ack | Defer)
    has_only_waited = isinstance(outcome, Suspend | DeferLimit) and not has_worked
    key_pays = not (has_only_waited or (has_ended_normally and history.has_had_cost))
    owes_estimate = not (history.has_had_cost or history.has_paid_estimate)
    # An interruption can precede the paid call. Its estimate could use up the plan, and the task would not run again.
    has_chosen_to_wait = has_ended_normally and not (is_interrupted or isinstance(outcome, DeferLimit))
    customer_pays = owes_estimate and (is_done or (has_chosen_to_wait and has_worked))
    cost = RunCost(key_estimates=key_pays + reports.unreported_tries, customer_estimates=int(customer_pays))
    return cost, msgspec.structs.replace(history, has_paid_estimate=True) if customer_pays else history


def reported_cost(history: History, reports: Reports) -> RunCost:
    """Return the cost of a run's reports alone. A cost above 0 replaces an estimate that the customer has paid."""
    total = reports.total or 0
    repeated = min(reports.repeatable, history.max_repeatable)
    is_refunded = history.has_paid_estimate and total > 0
    return RunCost(total - repeated, reports.unreported_tries, repeated, total - repeated, -is_refunded)


def unreported_cost(outcome: Outcome) -> RunCost:
    """Return the cost of a run that has reported nothing, and whose task has no history."""
    if (cost := _unreported_costs.get(type(outcome))) is None:
        cost = _unreported_costs[type(outcome)] = charge_run(NO_HISTORY, NO_REPORTS, outcome)[0]
    return cost


def history_in(values: Mapping[str, str]) -> History:
    """Return the history in a task's values."""
    record = _record_in(values)
    history = NO_HISTORY if record is None else record.history
    return msgspec.structs.replace(history, has_had_cost=True) if HAS_REPORTED_COST in values else history


def stored_cost(values: Mapping[str, str], epoch: int) -> RunCost:
    """Return the cost that the run with this epoch has stored before its lease expired."""
    record = _record_in(values)
    return record.cost if record is not None and record.epoch == epoch else FREE


def record_text(record: CostRecord) -> str:
    """Return the stored form of a record."""
    return msgspec.json.encode(_StoredRecord(record)).decode()


def _record_in(values: Mapping[str, str]) -> CostRecord | None:
    try:
        return msgspec.json.decode(values[COST], type=_StoredRecord).value if COST in values else None
    except msgspec.DecodeError:  # a damaged value must not stop the claims that reap its task
        return None
