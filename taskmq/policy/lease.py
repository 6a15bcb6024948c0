"""What an ended lease does to a task (model.md §2). Essay: leases, fencing and blame.

A lease is the right to execute until a deadline. The store grants it with a new *epoch*, and every settle or extend
names that epoch: a worker that was thought dead and comes back finds its settle refused, because the epoch has moved
on. So two deliveries of one task never both settle, whatever the clocks of the workers say; only the store's clock
decides when a lease is over, and a lease that is over but not yet reaped may still be settled or renewed – nobody
else has the task, and refusing would only repeat work.

*Blame.* When a worker dies, some of its tasks were running and others were waiting in its memory. Heartbeats name
the started ones; between two heartbeats the store can only guess, and guesses that the first unsettled task of each
batch, and of each run, was started. These consume an attempt. The rest go back unblamed, so a task that kills its
worker does not burn the attempts of its neighbours. Nobody guesses about a last attempt: workers have it marked before
it starts, so one that is not marked has not been started, and a guess would kill what never ran.

*Poison.* The retry budget binds. With a budget above ten, ten blamed expiries are enough, and so are a hundred
expiries of any kind: a task that kills its worker before anybody can say so cannot go round for ever.
"""

from __future__ import annotations

from taskmq.state import TaskState

MAX_BLAMED = 10
MAX_EXPIRIES = 100
MAX_FREE_CLAIMS = 25
"""Claims of a task that consumed no attempt, after which a worker's shutdown consumes one."""

POISON = "poison"
MAX_ATTEMPTS = "max_attempts"
DIED = "the worker died or froze: its lease ended"
"""The error of a task that is dead because its leases ended."""


def consumes_attempt(*, marked: bool, guessed: bool, attempts: int, max_attempts: int) -> bool:
    """Whether a task whose lease has ended counts as started: it was marked so, or that is guessed."""
    return marked or (guessed and attempts + 1 < max_attempts)


def shutdown_is_free(*, attempt: int, max_attempts: int, epoch: int) -> bool:
    """Return whether an attempt that is interrupted by its worker's shutdown is left out of the retry budget.

    ``max_attempts=1`` means that the task never starts twice. ``epoch - attempt`` counts the earlier claims that
    consumed no attempt, so a task that outlasts every worker eventually fails.
    """
    return max_attempts > 1 and epoch - attempt < MAX_FREE_CLAIMS


def reason_of_death(*, attempts: int, max_attempts: int, blamed: int, expiries: int) -> str | None:
    """Why a task is dead once these were counted, or None while it may go back in line."""
    if attempts >= max_attempts:
        return MAX_ATTEMPTS
    return POISON if blamed >= MAX_BLAMED or expiries >= MAX_EXPIRIES else None


def forced_state(*, cancel_requested: bool, deadline_at: int | None, now: int) -> TaskState | None:
    """How a task ends that comes back without success, if it was cancelled or its deadline is over."""
    if cancel_requested:
        return TaskState.CANCELLED
    return TaskState.EXPIRED if deadline_at is not None and deadline_at <= now else None
