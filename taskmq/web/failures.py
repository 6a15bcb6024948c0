"""Dead letters in groups: what failed, as one line for thousands of tasks."""

from __future__ import annotations

import re
import threading
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from taskmq.errors import TransportError
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import MOST_LOOKED_AT, Line, QueueStats, Store
from taskmq.web.formatting import SHOWN, plain
from taskmq.web.snapshot import Shared, Snapshot

MOST_MESSAGES = 20
"""A type with more messages than that is one group."""
KEPT = 15.0
"""Seconds for which groups are shown before they are read again."""
SELECTIONS = 16
LONGEST = 200
"""Characters of an error or message that tell groups apart."""
WORST = 10
"""Queues that are looked at when none is named, with an equal share each."""
_DIGITS = re.compile(r"(?<!\S)[^\s\d]*\d\S*")


class Kind(NamedTuple):
    """What the tasks of a group have in common. ``message`` is None where a type has too many of them."""

    queue: str
    handler: str
    error: str
    message: str | None


@dataclass(frozen=True, slots=True)
class Group:
    """Tasks that failed the same way, of those that were looked at.

    ``examples``  ids of the newest, the middle and the oldest · ``about``  their number is estimated
    """

    kind: Kind
    tasks: int
    first: int
    last: int
    examples: tuple[str, ...]
    times: tuple[int, ...]
    about: bool = False


@dataclass(frozen=True, slots=True)
class Failures:
    """``looked_at`` of ``all`` dead letters were grouped, the latest ones."""

    groups: Sequence[Group]
    looked_at: int
    all: int

    @property
    def complete(self) -> bool:
        """Whether the counts are those of all dead letters."""
        return self.looked_at >= self.all


def kind_of(task: TaskInfo) -> Kind:
    """How a task failed: words with a digit in them – ids, times, addresses – say nothing about that."""
    error, colon, message = _line(task.error or task.reason or "unknown").partition(": ")
    if not colon:
        error, message = _line(task.reason or "failed"), error
    return Kind(task.queue, task.handler, error[:LONGEST], _DIGITS.sub("…", message)[:LONGEST] or "no message")


def _line(text: str) -> str:
    """One line without control characters: forms bring these back as others."""
    return plain(" ".join(text[:SHOWN].split()))


def failures(store: Store, queues: Sequence[QueueStats], since: int = 0) -> Failures:
    """Group the latest dead letters of these queues. Where more lie there than are read, the counts are estimated."""
    worst = sorted((queue for queue in queues if queue.dead), key=lambda queue: (-queue.dead, queue.name))[:WORST]
    groups: list[Group] = []
    looked_at = 0
    for queue in worst:
        look = MOST_LOOKED_AT if len(worst) == 1 else MOST_LOOKED_AT // 5
        found = store.line(Line(queue=queue.name, state=TaskState.FAILED, brief=True, limit=look, look=look))
        tasks = [task for task in found.tasks if (task.finished_at or 0) >= since]
        looked_at += len(found.tasks)
        # Of a time that was read to its beginning everything is known.
        share = 1.0 if found.cursor is None or len(tasks) < len(found.tasks) else len(found.tasks) / max(1, queue.dead)
        groups += [group if share >= 1 else _estimated(group, share) for group in grouped(tasks)]
    groups.sort(key=lambda group: (-group.tasks, -group.last, group.kind.handler))
    return Failures(groups, looked_at, sum(queue.dead for queue in queues))


def grouped(tasks: Iterable[TaskInfo]) -> list[Group]:
    """The groups of these tasks."""
    kinds: dict[Kind, list[TaskInfo]] = defaultdict(list)
    for task in tasks:
        kinds[kind_of(task)].append(task)
    messages = Counter(kind._replace(message=None) for kind in kinds)
    for kind in list(kinds):
        merged = kind._replace(message=None)
        if messages[merged] > MOST_MESSAGES:
            kinds[merged] += kinds.pop(kind)
    return [_group(kind, members) for kind, members in kinds.items()]


def _group(kind: Kind, tasks: Sequence[TaskInfo]) -> Group:
    tasks = sorted(tasks, key=lambda task: task.finished_at or 0, reverse=True)
    times = tuple(task.finished_at or 0 for task in tasks)
    examples = dict.fromkeys(task.id for task in (tasks[0], tasks[len(tasks) // 2], tasks[-1]))
    return Group(kind, len(tasks), times[-1], times[0], tuple(examples), times)


def _estimated(group: Group, share: float) -> Group:
    """The group with as many tasks as it has among all, if it has the same share of those that were not looked at."""
    return replace(group, tasks=max(group.tasks, round(group.tasks / share)), about=True)


class Groups:
    """The groups of each selection of queues, for all viewers; each is read every 15 seconds at most."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._queues: Sequence[QueueStats] = ()
        self._kept: OrderedDict[tuple[str | None, int], Shared[Failures]] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, snapshot: Snapshot, queue: str | None = None, since: int = 0) -> Failures:
        """The failures of one queue or of all, since some time; raises TransportError."""
        self._queues = snapshot.queues

        def read() -> Failures:  # much later, too: then the queues are others
            queues = [one for one in self._queues if queue in (None, one.name)]
            return failures(self._store, queues, since)

        with self._lock:
            shared = self._kept.pop((queue, since), None) or Shared(read, KEPT)
            self._kept[queue, since] = shared
            while len(self._kept) > SELECTIONS:
                self._kept.popitem(last=False)
        found = shared.get()
        if found is None:
            raise shared.error or TransportError("the failures could not be read")
        return found

    def forget(self) -> None:
        """Read them anew: something has been done."""
        with self._lock:
            self._kept.clear()
