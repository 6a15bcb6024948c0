"""Decide whether a failed, cancelled or expired task stops its order, frees its key or can be retried (model.md §2).

The same rules say which hook is called. A failed task *holds* its order if the order's later tasks must wait for it.

The inputs are stored with the task or its workflow, so no answer changes when another record is deleted. A schedule
waits only for unfinished runs, so an ending stops a schedule only by holding the order of its runs.
``effects_of`` in ``redis/lua/include/ending.lua`` is the port of the effects that a store applies.
"""

from typing import Literal, NamedTuple

from taskmq._rules.lease import DIED
from taskmq.state import TaskState

DEADLOCK = "deadlock"
"""The reason of a failure that resolves a deadlock. A hold would keep the deadlock."""
MISSING_OPTIONS = "missing_options"
SUPERSEDED = "superseded"
OUT_OF_TIME = "expired"
"""The reason of an ordered task that has failed until its ``expires`` or ``deadline``."""
OUT_OF_TIME_ERROR = "its time was up before an attempt succeeded"
SKIPPED = "an operator skipped it"
"""The error of a task that an operator has made FAILED, so that its order continues."""
KEEPS_KEY = "task:keeps_key"
"""The value of a task that was cancelled by its id, and whose key therefore lasts for its whole ``key_ttl``."""

Decision = Literal["superseded", "cancelled_job", "skipped", "compensated"]


class EndingFacts(NamedTuple):
    """A task that is FAILED, CANCELLED or EXPIRED, or is about to be.

    * ``order``: The code of its ordered partition.
    * ``queue_holds``: Whether its queue has ``on_dead="hold"``.
    * ``has_started``: Whether its handler may have been called.
    * ``has_failed_attempt``: Whether an attempt has failed since it was enqueued, or retried by an operator.
    * ``has_steps``, ``has_suspended``: Whether it has waited for steps, or as a long task.
    * ``key_ends_with_task``: Whether its ``key_until`` is ``"started"`` or ``"finished"``.
    * ``keeps_key``: Whether it has the value ``KEEPS_KEY``.
    * ``decision``: What an operator or the program has done about the failure since.
    """

    state: TaskState
    reason: str | None = None
    error: str | None = None
    order: str | None = None
    queue_holds: bool = True
    has_started: bool = True
    has_failed_attempt: bool = False
    has_steps: bool = False
    has_suspended: bool = False
    key_ends_with_task: bool = False
    is_debounced: bool = False
    is_replaceable: bool = False
    keeps_key: bool = False
    decision: Decision | None = None


class Effects(NamedTuple):
    """The state, reason and error to record, and what follows from them.

    * ``frees_key``: Whether the key is released now, instead of with the record or after its ``key_ttl``.
    * ``exclusion``: Why a bulk retry leaves out the failed task (``_jobs/endings/retry_warnings.py``).
    """

    state: TaskState
    reason: str | None
    error: str | None
    holds_order: bool
    frees_key: bool
    hook: Literal["dead", "aborted"] | None
    exclusion: str | None


def can_hold(code: str | None) -> bool:
    """Return whether a failure may hold this partition. The orders of debounce keys and schedules always continue."""
    return code is not None and code.startswith("!") and not code.startswith(("!debounce:", "!schedule:"))


def fails_instead_of_expiring(order: str | None, *, has_failed_attempt: bool) -> bool:
    """Return whether a task whose time is up must fail, because an expiry would let its order pass the failure."""
    return has_failed_attempt and can_hold(order)


def effects_of(facts: EndingFacts) -> Effects:
    """Decide what an ending does."""
    state, reason, error = facts.state, facts.reason, facts.error
    is_failing = facts.has_failed_attempt and not (facts.has_steps or facts.has_suspended)
    if state is TaskState.EXPIRED and fails_instead_of_expiring(facts.order, has_failed_attempt=is_failing):
        state, reason, error = TaskState.FAILED, OUT_OF_TIME, OUT_OF_TIME_ERROR
    if state is not TaskState.FAILED:
        is_moved = error is not None  # the task continues in another store
        # The steps of a root decide about its key (``_jobs/endings/reactions.py``). The next call takes over the key
        # of a replaceable task.
        is_key_unused = not (facts.has_started or facts.has_steps or facts.is_replaceable or is_moved)
        frees_key = facts.key_ends_with_task or (is_key_unused and not facts.keeps_key)
        return Effects(state, reason, error, False, frees_key, None if is_moved else "aborted", None)
    exclusion = "skipped" if error == SKIPPED else facts.decision
    return Effects(
        state,
        reason,
        error,
        holds_order=facts.queue_holds and can_hold(facts.order) and reason != DEADLOCK and error != SKIPPED,
        # The next debounced call finds the failed task by its key, and marks it as superseded.
        frees_key=facts.key_ends_with_task and not (facts.is_debounced and facts.has_started),
        hook="aborted" if error in (DIED, SKIPPED, OUT_OF_TIME_ERROR) else "dead",
        exclusion=exclusion or _exclusion_for(reason, is_debounced=facts.is_debounced),
    )


def _exclusion_for(reason: str | None, *, is_debounced: bool) -> str | None:
    if reason == SUPERSEDED and not is_debounced:
        return "superseded_run"
    return "missing_options" if reason == MISSING_OPTIONS else None
