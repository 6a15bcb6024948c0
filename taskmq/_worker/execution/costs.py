"""Decide the cost of a run that has ended, and store what the task's next run must know (_rules/run_cost.py)."""

import logging
from functools import partial

from taskmq._jobs.long_tasks.journal import HAND_BACK, Journal
from taskmq._jobs.long_tasks.runtime import Runtime
from taskmq._model.message import Delivery
from taskmq._rules.run_cost import (
    COST,
    NO_HISTORY,
    NO_REPORTS,
    CostRecord,
    History,
    charge_run,
    history_in,
    record_text,
)
from taskmq._worker.core.attempt import Execution, Steps
from taskmq._worker.execution.long_tasks import call_store, next_try
from taskmq.errors import LeaseLost, TaskMQError
from taskmq.outcome import Ack, Await, Defer, Outcome, Suspend

log = logging.getLogger("taskmq.worker")


def charge_attempt(runtime: Runtime, attempt: Execution, ended: Outcome) -> Steps[None]:
    """Give the attempt's delivery its final cost."""
    delivery, journal, meter = attempt.context._delivery, attempt.context._journal, attempt.context._meter
    reports, history = (NO_REPORTS, NO_HISTORY) if meter is None else (meter.close(), meter.history)
    if reports is NO_REPORTS and (delivery._cost is not None or not delivery._has_estimate):
        return  # a dead child process has left its cost, or there is nothing to pay
    # A run can succeed although it was asked to stop, for example after ``keep_result()``.
    outcome = ended if attempt.stop is None or isinstance(ended, Ack | Await) else None
    has_worked = journal is not None and journal.has_worked
    has_unread_history = delivery.epoch > 1 and (journal is None or not journal.is_loaded)
    # The history matters only for an estimate or a repeatable cost, and a failure without a report does not change it.
    needs_history = delivery._has_estimate or bool(reports.repeatable and (delivery.limit_key or delivery._customer))
    access = journal or Journal(runtime, delivery)
    if needs_history and has_unread_history and (reports.total or isinstance(outcome, Ack | Defer)):
        try:
            history = history_in((yield from call_store(partial(access.read, None))))
        except TaskMQError as error:  # assume what is safe for both the customer and the key, and store nothing
            _warn(delivery, "read", error)
            history, needs_history = History(has_paid_estimate=reports.total is None), False
    is_interrupted = journal is not None and _is_interrupted(journal, ended)
    cost, next_history = charge_run(history, reports, outcome, has_worked=has_worked, is_interrupted=is_interrupted)
    stored_history = history if journal is None or journal.cost_record is None else journal.cost_record.history
    if needs_history and next_history != stored_history and not isinstance(ended, Ack | Await) and not access.lost:
        yield from call_store(partial(_store_record, access, CostRecord(delivery.epoch, cost, next_history)))
    delivery._cost = cost


def _is_interrupted(journal: Journal, ended: Outcome) -> bool:
    """Return whether the task was handed back, or waits for the next try of a checkpoint."""
    return HAND_BACK in journal.suspension or (isinstance(ended, Suspend) and next_try(journal, ended) is not None)


def _store_record(journal: Journal, record: CostRecord) -> None:
    try:
        if journal.open_store().facts.complete:
            journal.write({COST: record_text(record)})
    except LeaseLost:
        pass  # the store rejects the outcome too
    except TaskMQError as error:
        _warn(journal.delivery, "stored", error)


def _warn(delivery: Delivery, action: str, error: TaskMQError) -> None:
    log.warning("task %s (%s): the costs of its runs could not be %s: %s", delivery.id, delivery.handler, action, error)
