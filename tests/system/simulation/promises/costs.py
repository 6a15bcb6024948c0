"""The charges agree with the provider's meter (model.md §6 and §8), as in ``paid_calls.py``."""

from collections.abc import Iterator

from tests.system.simulation.history import History
from tests.system.simulation.paid_calls import EXACT_SHAPES


def no_customer_pays_more_than_it_has_used(history: History) -> Iterator[str]:
    for bill in history.observed("bill"):
        if bill.value.customer_paid > _used(history, bill.subject):
            yield f"{bill.subject} has used {_used(history, bill.subject)} tokens, but has {bill.value}"


def no_key_counts_less_than_was_used(history: History) -> Iterator[str]:
    for bill in history.observed("bill") if _has_kept_all_leases(history) else ():
        if bill.value.key_paid < _used(history, bill.subject):
            yield f"{bill.subject} has used {_used(history, bill.subject)} tokens, but has {bill.value}"


def calls_in_checkpoints_are_paid_exactly(history: History) -> Iterator[str]:
    for bill in history.observed("bill") if _has_kept_all_leases(history) else ():
        if bill.subject in EXACT_SHAPES and bill.value.customer_paid != _used(history, bill.subject):
            yield f"{bill.subject} has used {_used(history, bill.subject)} tokens, but has {bill.value}"


def a_larger_plan_finishes_all_tasks_and_releases_their_reservations(history: History) -> Iterator[str]:
    for tasks in history.observed("paid tasks"):
        if not all(state.terminal for state in tasks.value):
            yield f"the tasks of {tasks.subject} are still {tasks.value}"
    for bill in history.observed("bill"):
        if bill.value.reserved:
            yield f"{bill.subject} has no running task, but has {bill.value}"


def _used(history: History, customer: str) -> int:
    return sum(call.value for call in history.observed("paid call", customer))


def _has_kept_all_leases(history: History) -> bool:
    """Return whether only deployments have disturbed the run. In an outage, a worker can lose a task too."""
    return not history.incidents
