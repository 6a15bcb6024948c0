"""What happens to a task when its delivery ends: by an outcome, or because its lease expired (model.md §2, §6).

Every Python store asks these functions and carries out the answer; it decides nothing itself. The Redis scripts are the
twin (``lua/settle.lua``, ``lua/include/ending.lua``).
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from taskmq.outcome import Ack, Dead, Defer, Outcome, Yield
from taskmq.policy.lease import DIED, reason_of_death
from taskmq.state import TaskState

To = Literal["ended", "line", "aside", "enter"]


class End(NamedTuple):
    """What the store does with the task, in this order.

    ``rest_goes_back``  hand back the tasks behind it in its run, without counting an attempt
    ``to``     ``ended``: it ends in ``state``, with ``reason`` and ``error`` · ``line``: it returns to its position ·
               ``aside``: it waits outside the line until ``due`` · ``enter``: it enters its line like a new task
    ``due``    when the delay of a retry or defer ends; with ``line`` the partition is blocked until then
    ``holds``  its death stops its ordered partition
    """

    to: To
    state: TaskState | None = None
    reason: str | None = None
    error: str | None = None
    traceback: str | None = None
    rest_goes_back: bool = False
    holds: bool = False
    due: int | None = None


SUCCESS = End("ended", TaskState.SUCCEEDED)


def settled(
    outcome: Outcome, now: int, *, ordered: bool, partitioned: bool, hold: bool, forced: TaskState | None
) -> End:
    """How a delivery ends that a worker has settled.

    ``forced``: the state in which the task ends unless it succeeded (``policy/lease.py``, forced_state).
    """
    if isinstance(outcome, Ack):
        return SUCCESS
    if isinstance(outcome, Dead):
        if forced is not None:
            return End("ended", forced)
        holds = ordered and hold
        words = (outcome.reason, outcome.error, outcome.traceback)
        return End("ended", TaskState.FAILED, *words, rest_goes_back=holds, holds=holds)
    if forced is not None:
        return End("ended", forced, rest_goes_back=True)
    if isinstance(outcome, Yield):
        return End("line", rest_goes_back=True)
    due = now + outcome.delay if outcome.delay else None
    if ordered or (outcome.partition and partitioned):
        return End("line", rest_goes_back=True, due=due)
    return End("enter" if due is None else "aside", rest_goes_back=True, due=due)


def lost(
    *, attempts: int, max_attempts: int, blamed: int, expiries: int, ordered: bool, hold: bool, forced: TaskState | None
) -> End:
    """How a delivery ends whose lease has expired; the counters include this expiry."""
    if forced is not None:
        return End("ended", forced)
    reason = reason_of_death(attempts=attempts, max_attempts=max_attempts, blamed=blamed, expiries=expiries)
    if reason is None:
        return End("line")
    return End("ended", TaskState.FAILED, reason, DIED, holds=ordered and hold)


def is_started(outcome: Outcome) -> bool:
    """Whether an outcome consumes an attempt."""
    return not isinstance(outcome, (Defer, Yield))
