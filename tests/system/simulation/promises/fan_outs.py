"""Order, holds and fairness of steps, children and scheduled runs (model.md §6 and §13), as in ``fan_outs.py``."""

from collections.abc import Iterator
from itertools import groupby

from taskmq import TaskInfo
from tests.system.simulation.fan_outs import LARGE, SMALL, changes_of
from tests.system.simulation.history import History, seconds_of

MAX_STARTS_PER_WAIT = 2
"""The bounded wait of model.md §10 for equal weights."""


def a_fan_out_keeps_its_orders(history: History) -> Iterator[str]:
    """Every change runs, in the sequence of the list. Only the running change may be repeated."""
    changes = [*changes_of(LARGE), *changes_of(SMALL)] if history.observed("fan-out") else []
    for record in dict(changes):
        versions = [version for version, _ in groupby(item.value for item in history.observed("change", record))]
        if versions != [version for name, version in changes if name == record]:
            yield f"{record} got the versions {versions} in {history.observed('fan-out')[0].value}"


def a_failure_in_a_fan_out_holds_its_order(history: History) -> Iterator[str]:
    """The failed change is kept until its release, also after its workflow is deleted, and no later change passes."""
    for item in history.observed("fan-out"):
        if (failing_version := item.value.failing_version) is not None:
            starts = [(task.args[1], task.replays) for task in history.changes if task.args[0] == f"{LARGE}/0"]
            if (failing_version, 1) not in starts or starts != sorted(starts):
                yield f"the versions and replays of the held order were {starts} in {item.value}"


def a_fan_out_takes_turns_with_other_customers(history: History) -> Iterator[str]:
    has_prefetch = any(worker.prefetch not in (0, "auto") for worker in history.workers.values())
    for task in history.changes:
        if task.customer != task.args[0].partition("/")[0]:
            yield f"the change {task.args} has the customer {task.customer}"
        due_at, claimed_at = seconds_of(task.available_at), _claim_time(history, task)
        is_prompt = not has_prefetch and not history.had_incident(due_at - history.lease, claimed_at)
        if task.customer == SMALL and task.epoch == 1 and is_prompt:
            count = sum(due_at < _claim_time(history, other) < claimed_at for other in history.changes)
            if count > MAX_STARTS_PER_WAIT:
                yield f"{count} changes were claimed while {SMALL} waited in {history.observed('fan-out')[0].value}"


def _claim_time(history: History, task: TaskInfo) -> float:
    """Return when a task was claimed, if it has started before its lease was renewed."""
    return seconds_of(task.lease_until - round(history.lease * 1e6))
