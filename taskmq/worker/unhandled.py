"""What a worker has met and cannot run: it leaves that to others, and claims it no more.

As long as a worker can run all that comes, it claims whatever comes: nothing is quicker, and nobody pays for handlers
that everybody knows. What it cannot run goes back to its place, unblamed, and from the next claim on, which travels in
the same exchange, the worker leaves out its handler. Arguments that do not fit are a matter of that task, not of its
handler: such a task becomes one of another *version* of its handler, named after the signatures that it did not fit,
and that version is left out. So whoever has another signature finds it at once, where it stood.

And back. Once a minute the worker looks whether the last task that it has left still waits; if not, it claims what
comes, as before. And a misfit whose time is over is claimed once more, by anybody, to be declared dead.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from taskmq._utils.clock import SECOND, monotonic
from taskmq._utils.envelope import Misfit
from taskmq.outcome import Defer, Leave, Yield
from taskmq.state import TaskInfo, TaskState
from taskmq.worker.jobs import FOREVER, Job

log = logging.getLogger("taskmq.worker")

REVIEW = 60.0
"""Seconds between two looks at whether what was left still waits."""
MARKS = 9
"""Signatures that the name of a version has room for (64 characters)."""


class _Met(NamedTuple):
    """The last task of a pair that was left.

    ``since``  when the first one was (monotonic) · ``until`` when the first misfit among them has waited long enough
    ``known``  whether the worker had the handler then: one may be registered while it works
    """

    task_id: str
    since: float
    until: float
    known: bool
    misfit: Misfit | None


class Left:
    """What one worker leaves to others.

    ``pairs``    (handler, version), for its claims
    ``misfits``  of handlers that it knows: why it could not call them; for its row
    """

    def __init__(self, worker: str, handlers: Collection[str]) -> None:
        self.pairs: tuple[tuple[str, str], ...] = ()
        self.misfits: dict[str, str] = {}
        self._worker = worker
        self._handlers = handlers
        self._met: dict[tuple[str, str], _Met] = {}
        self._review_at = 0.0

    def add(self, job: Job) -> None:
        """A job has ended with ``Leave``."""
        delivery, leave = job.delivery, job.outcome
        assert isinstance(leave, Leave)
        pair, misfit, until = (delivery.handler, leave.version), leave.misfit, FOREVER
        if misfit is None:
            job.outcome = Yield()
        else:
            until = job.claimed + (misfit.until - job.at) / 1e6
        given = self._met.get((delivery.handler, delivery.version))
        if given is not None and job.claimed > given.since:  # left out, and here again: a damaged record, say
            job.outcome = Defer(round(REVIEW * SECOND))
        before = self._met.get(pair)
        if before is None:
            self._tell(job, misfit)
        since, until = (before.since, min(until, before.until)) if before else (monotonic(), until)
        self._met[pair] = _Met(delivery.id, since, until, delivery.handler in self._handlers, misfit)
        self._changed()

    def _tell(self, job: Job, misfit: Misfit | None) -> None:
        """Say it once, not for each of perhaps thousands of tasks."""
        delivery = job.delivery
        if misfit is None:
            known = ", ".join(sorted(self._handlers)) or "none"
            log.warning(
                "worker %s does not know the handler %s of task %s and leaves such tasks to others; it knows %s",
                *(self._worker, delivery.handler, delivery.id, known),
            )
        else:
            log.warning(
                "worker %s cannot call %s with the arguments of task %s and leaves such tasks to others; if none can "
                "by %s, it is dead: %s",
                *(self._worker, delivery.handler, delivery.id),
                datetime.fromtimestamp(misfit.until / 1e6, UTC).isoformat(timespec="seconds"),
                misfit.error,
            )

    def _changed(self) -> None:
        self.pairs = tuple(self._met)
        self.misfits = {pair[0]: met.misfit.error for pair, met in self._met.items() if met.misfit is not None}
        self._review_at = min([monotonic() + REVIEW, *(met.until for met in self._met.values())])

    def review(self, look: Callable[[Sequence[str]], list[TaskInfo | None]]) -> None:
        """Claim again, from now on, what waits no more or has waited long enough."""
        now = monotonic()
        if now < self._review_at:
            return
        tasks = look([met.task_id for met in self._met.values()])
        for (pair, met), task in zip(list(self._met.items()), tasks, strict=True):
            waits = task is not None and not task.state.terminal and task.state is not TaskState.RUNNING
            learned = not met.known and pair[0] in self._handlers
            if not waits or learned or now >= met.until:
                del self._met[pair]
        self._changed()


def version_for_others(version: str, mark: str) -> str | None:
    """The version that a task gets whose arguments do not fit the signature with this mark either.

    None: its version is one of a user's, who has workers for it.
    """
    if version and not version.startswith("!"):
        return None
    marks = sorted({*version[1:].split(","), mark} - {""})
    return "!" + ",".join(marks[:MARKS])


__all__ = ["Left", "version_for_others"]
