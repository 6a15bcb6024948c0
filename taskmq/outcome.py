"""What a settle is given: how one delivery ended. One class an outcome; the store does exactly what it says.

Reasons, errors and tracebacks may come from any exception in the world, and a settle that a store refuses would leave
the task running: so what is no text everywhere – a lone surrogate, a NUL on PostgreSQL – becomes a question mark.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import force_setattr

from taskmq._utils.envelope import Misfit

MAX_REASON = 2000
"""Characters of the reason of a dead letter."""


class Ack(msgspec.Struct, frozen=True, tag="ack"):
    """Success. ``result`` is JSON text in UTF-8, or None for no result."""

    result: bytes | None = None


class Retry(msgspec.Struct, frozen=True, tag="retry"):
    """Run again after ``delay`` microseconds, in place. Consumes an attempt.

    ``partition``: block a parallel partition as a whole until then (an ordered one always is).
    """

    delay: int
    error: str | None = None
    traceback: str | None = None
    partition: bool = False

    def __post_init__(self) -> None:
        _make_storable(self, "error", "traceback")


class Defer(msgspec.Struct, frozen=True, tag="defer"):
    """The handler asks to be run later. Like Retry, but no attempt is consumed."""

    delay: int
    partition: bool = False


class Await(Defer, frozen=True, tag="await"):
    """The handler returned steps of this workflow, which are in the store: let go those that wait for nothing.

    The task has this body from now on, and is due once nothing of the workflow can run any more, whatever ``delay`` is.
    """

    workflow: str = ""
    body: bytes = b""


class Yield(msgspec.Struct, frozen=True, tag="yield"):
    """Hand a never started delivery back to its place; it is available at once and nothing is consumed.

    In a run, everything behind it in the run goes back with it.
    """


class Leave(Yield, frozen=True, tag="leave"):
    """Hand back what the worker cannot run, for one that can.

    The task has this body, and is of this version of its handler, from now on: so claims can leave it out.

    ``misfit``  for the worker: why; None when it does not know the handler
    """

    version: str
    body: bytes
    misfit: Misfit | None = None


class Dead(msgspec.Struct, frozen=True, tag="dead"):
    """Move to the dead letters: no further attempt. A reason longer than ``MAX_REASON`` is truncated."""

    reason: str
    error: str | None = None
    traceback: str | None = None

    def __post_init__(self) -> None:
        if len(self.reason) > MAX_REASON:
            force_setattr(self, "reason", f"{self.reason[: MAX_REASON - 1]}…")
        _make_storable(self, "reason", "error", "traceback")


Outcome = Ack | Retry | Defer | Yield | Dead | Await | Leave


def blocked_by(outcome: Outcome, partition: str | None) -> bool:
    """Whether the handler holds back the rest of its task's partition, too."""
    return partition is not None and isinstance(outcome, Retry | Defer) and outcome.partition


def _make_storable(outcome: Retry | Dead, *fields: str) -> None:
    for field in fields:
        text = getattr(outcome, field)
        if text is not None:
            force_setattr(outcome, field, storable(text))


def storable(text: str) -> str:
    """Text that every store takes."""
    return text.encode("utf-8", "replace").decode().replace("\0", "?")
