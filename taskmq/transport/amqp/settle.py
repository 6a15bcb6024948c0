"""What becomes of a task when its delivery ends: what is sent to the broker first, and what is written down.

The rule is that of all stores (``policy/transitions.py``). A retry of an unpartitioned task is a new message, for the
broker can neither change one nor delay what it has; in an ordered partition the task stays where it is.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from taskmq.message import Delivery
from taskmq.outcome import Ack, Await, Defer, Leave, Outcome, Retry, Yield
from taskmq.policy import transitions
from taskmq.policy.lease import forced_state
from taskmq.state import Attempt, TaskState
from taskmq.transport.amqp.claims import Held
from taskmq.transport.amqp.records import StoredTask
from taskmq.transport.attempts import append_attempt
from taskmq.transport.base import Settlement


@dataclass(slots=True)
class Ending:
    """How one delivery ends.

    ``state``    in which it ends; None: it goes on
    ``task``     as it is from now on
    ``delay``    microseconds until it may start again
    ``back``     it goes back as it was, in its place
    ``started_at``  when it was started, if it was
    ``moves``    to the line that only workers read who know its handler
    """

    held: Held
    task: StoredTask
    state: TaskState | None = None
    result: bytes | None = None
    delay: int = 0
    back: bool = False
    moves: bool = False
    started_at: int | None = None


def end(held: Held, settlement: Settlement, now: int, worker: str) -> Ending:
    """How this delivery ends."""
    delivery, outcome = settlement.delivery, settlement.outcome
    old = held.task
    forced = forced_state(cancel_requested=False, deadline_at=old.deadline_at, now=now)
    rule = transitions.settled(
        outcome, now, ordered=delivery.ordered, partitioned=old.partition is not None, hold=False, forced=forced
    )
    task = msgspec.structs.replace(old, epoch=delivery.epoch, attempts=list(old.attempts))
    if rule.state is not None:
        task.ended_at = now
        if rule.state is TaskState.FAILED:
            task.reason, task.error, task.traceback = rule.reason, rule.error, rule.traceback
            _log(task, settlement, now, worker)
        result = outcome.result if isinstance(outcome, Ack) else None
        ago = settlement.started_ago
        return Ending(held, task, rule.state, result, started_at=None if ago is None else now - ago)
    if isinstance(outcome, Leave):
        task.version, task.body = outcome.version, outcome.body
        return Ending(held, task, moves=True)
    if isinstance(outcome, Yield):
        return Ending(held, task, back=True)
    assert isinstance(outcome, Retry | Defer)
    assert not isinstance(outcome, Await), "workflows are refused when they are started"
    if isinstance(outcome, Retry):
        _log(task, settlement, now, worker)
        task.attempt += 1
    task.available_at, task.expires_at = now + outcome.delay, task.deadline_at  # it was started in time
    return Ending(held, task, delay=outcome.delay)


def _log(task: StoredTask, settlement: Settlement, now: int, worker: str) -> None:
    outcome: Outcome = settlement.outcome
    ago = settlement.started_ago
    append_attempt(
        task.attempts,
        Attempt(
            attempt=task.attempt,
            epoch=settlement.delivery.epoch,
            ended_at=now,
            outcome="retry" if isinstance(outcome, Retry) else "dead",
            error=getattr(outcome, "error", None),
            traceback=getattr(outcome, "traceback", None),
            worker=worker,
            started_at=None if ago is None else now - ago,
            again_at=now + outcome.delay if isinstance(outcome, Retry) and outcome.delay else None,
        ),
    )


def dead(held: Held, now: int, reason: str, error: str) -> Ending:
    """A task that ends without another delivery."""
    task = msgspec.structs.replace(held.task, ended_at=now, reason=reason, error=error)
    return Ending(held, task, TaskState.FAILED)


def expired(held: Held, now: int) -> Ending:
    """A task that was not started in time."""
    return Ending(held, msgspec.structs.replace(held.task, ended_at=now), TaskState.EXPIRED)


def holds(held: Held, delivery: Delivery) -> bool:
    """Whether this delivery is the newest one of a message that is in our hands."""
    return held.open and held.epoch == delivery.epoch


__all__ = ["Ending", "dead", "end", "expired", "holds"]
