"""Which tasks a bulk action means, and the next batch of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from taskmq._utils.validation import check_name
from taskmq.control import WAITING
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import MOST_LOOKED_AT, Find, Line, Store
from taskmq.web.context import number_of
from taskmq.web.failures import Kind, kind_of
from taskmq.web.http import Refused

BATCH = 200
"""Most tasks that one request acts on."""
LOOK = 1000
"""Dead letters that are read for a batch where only some of them are meant."""
LATEST = 8_000_000_000_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Tasks of a queue that were there at the time ``until``; what comes later is not touched.

    ``handler``, ``error``, ``message``: only those that failed this way (``failures.Kind``)
    """

    queue: str
    until: int
    handler: str | None = None
    error: str | None = None
    message: str | None = None

    @classmethod
    def of(cls, given: Mapping[str, str], now: int) -> Selection:
        """What a link or a form says; raises Refused or InvalidArgument."""
        if not given.get("queue"):
            raise Refused(400, "which queue? the link has lost its end")
        return cls(
            queue=check_name("queue", given["queue"]),
            until=number_of(given.get("until") or str(now), "until", 0, LATEST),
            handler=given.get("handler") or None,
            error=given.get("error") or None,
            message=given.get("message") or None,
        )

    def words(self) -> dict[str, str]:
        """The same for the next form."""
        fields = {"queue": self.queue, "until": str(self.until)}
        fields |= {"handler": self.handler or "", "error": self.error or "", "message": self.message or ""}
        return {name: value for name, value in fields.items() if value}

    def includes(self, kind: Kind) -> bool:
        """Whether tasks that fail this way are among them."""
        return (
            self.handler in (None, kind.handler)
            and self.error in (None, kind.error)
            and self.message in (None, kind.message)
        )

    def means(self, task: TaskInfo) -> bool:
        """Whether a dead letter is one of them."""
        return (task.finished_at or 0) <= self.until and self.includes(kind_of(task))


class Batch(NamedTuple):
    """Ids to act on, and where to go on: ``""`` at the beginning again, None nowhere, for these were the last."""

    ids: Sequence[str]
    cursor: str | None


def dead(store: Store, selection: Selection, after: str | None, most: int) -> Batch:
    """The next dead letters, the oldest first, so that partitions keep their order."""
    line = Line(
        queue=selection.queue,
        state=TaskState.FAILED,
        handler=selection.handler,
        after=after or None,
        limit=most if selection.error is None else LOOK,
        brief=True,
        backwards=True,
    )
    found = store.line(line)
    meant = [task.id for task in found.tasks if selection.means(task)]
    if len(meant) > most:  # the rest is found again, for these will not be dead letters then
        return Batch(meant[:most], after or "")
    over = any((task.finished_at or 0) > selection.until for task in found.tasks)
    return Batch(meant, None if over else found.cursor)


def waiting(store: Store, selection: Selection, after: str | None, most: int) -> Batch:
    """The next tasks that wait, the newest first."""
    found = store.find(Find(queue=selection.queue, states=WAITING, after=after, limit=most, look=MOST_LOOKED_AT))
    return Batch([task.id for task in found.tasks if task.created_at <= selection.until], found.cursor)
