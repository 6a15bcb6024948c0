"""How the waiting tasks of one store move to another, and none is lost or runs twice, whenever it is broken off.

The queues are paused in both stores until all of their tasks have moved. Then a batch takes three steps:

1. It is published at the target, under the same ids. There it waits, so however often this is repeated, a task is known
   by its id.
2. The source lets go those that still wait. For each task this is one step, and decides where it will run.
3. What did not wait any more, because somebody has resumed the queue, stays where it is: its copy is deleted.

A move that was killed leaves copies that were not decided. The next one finds the queues of the target still paused,
and a mark that says that a move did it. It publishes and lets go the same tasks again, and looks at all copies before
the queues go on.

Schedules stop at the source before the tasks move, and go on at the target afterwards, from the tick that was decided
last. One that the target has already stays as it is there.

An ordered partition moves as a whole or not at all: while a task of it runs, waits for a retry or has stopped it, the
others would start too early at the target.
"""

from __future__ import annotations

import hashlib
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, fields
from random import getrandbits
from typing import NamedTuple

from msgspec.structs import replace

from taskmq import codec
from taskmq.cli.exits import FAILED, CliError
from taskmq.errors import ConfigError, QueueFull
from taskmq.ids import is_step, new_id
from taskmq.message import DAY, Message
from taskmq.plural import counted
from taskmq.queue import QueueConfig
from taskmq.state import TaskInfo, TaskState
from taskmq.transport import keyed
from taskmq.transport.base import Line, Publish, QueueStats, Receipt
from taskmq.transport.moving import BATCH, MOVED, MovingStore
from taskmq.transport.scheduling import ScheduleRow, WriteSchedule, scheduling

_TURN = "move"
"""The named lease of who moves tasks into a store."""
_LEASE = 15_000_000
_MARKED = 365 * DAY
_PAGE = 1000
_OVER_QUEUES = "limit_counts_over_all_queues"


class Left(NamedTuple):
    """What is still at the source, and why.

    ``behind``  tasks of partitions that stand still there: for a running task, a delay or a dead task
    ``steps``   tasks of workflows, which end where they began
    """

    running: int
    behind: int
    steps: int
    dead: int


def waiting(stats: QueueStats) -> int:
    """How many tasks of a queue wait."""
    return stats.scheduled + stats.ready + stats.retrying


@dataclass(slots=True)
class Move:
    """Moves these queues, or all. ``moved`` and ``schedules`` count tasks and schedules as it goes."""

    source: MovingStore
    target: MovingStore
    queues: Sequence[str] = ()
    batch: int = BATCH
    sleep: Callable[[float], None] = time.sleep
    moved: int = field(default=0, init=False)
    schedules: int = field(default=0, init=False)
    _stay: Counter[str] = field(default_factory=Counter, init=False)
    _owner: str = field(default_factory=new_id, init=False)

    def look(self) -> list[QueueStats]:
        """The queues as they stand at the source; raises ConfigError or QueueFull for what cannot move."""
        if _are_one(self.source, self.target):
            raise ConfigError("--from and --to lead to the same store")
        found = self.source.stats(self.queues)
        if missing := sorted(set(self.queues) - {stats.name for stats in found}):
            raise ConfigError(f"the store that --from names has no queue {missing[0]!r}")
        there = self._there(found)  # raises ConfigError for a name that it cannot take
        for stats in found:
            most = there[stats.name].config.max_queued if stats.name in there else None
            if most is not None and not self._is_marked(self.target, stats.name):
                queued = waiting(there[stats.name])
                if queued + waiting(stats) > most:
                    raise QueueFull(
                        f"queue {stats.name!r} has {counted(queued, 'task')} waiting at the new store "
                        f"and takes {most:,} "
                        f"(max_queued): {waiting(stats):,} more do not fit, nothing was moved",
                        queue=stats.name,
                        max_queued=most,
                        queued=queued,
                    )
        if len(found) > 1 and _OVER_QUEUES in self.target.limitations and _OVER_QUEUES not in self.source.limitations:
            self._check_limits([stats.name for stats in found])
        return found

    def _there(self, found: Sequence[QueueStats]) -> dict[str, QueueStats]:
        names = [stats.name for stats in found]
        return {stats.name: stats for stats in self.target.stats(names)} if names else {}

    def _check_limits(self, names: Sequence[str]) -> None:
        """Raise ConfigError for a limit that would hold for each queue by itself."""
        queue_of: dict[str, str] = {}
        for batch in self.source.waiting(names):
            for message in batch:
                limit = message.limit
                if limit is not None and queue_of.setdefault(limit.key, message.queue) != message.queue:
                    raise ConfigError(
                        f"the limit {limit.key!r} bounds tasks of the queues {queue_of[limit.key]!r} and "
                        f"{message.queue!r} together, and the new store would count it in each by itself; nothing was "
                        "moved (--queue moves one queue all the same)"
                    )

    def run(self, progress: Callable[[int], None] = lambda count: None) -> Left:
        """Move what can move; tells what cannot.

        Raises CliError while another move into this store is under way, and what ``look`` and ``publish`` raise. It can
        be repeated after any end.
        """
        found = self.look()
        names = [stats.name for stats in found]
        self._wait_for_turn()
        try:
            begun = [name for name in names if self._is_marked(self.target, name)]
            there = self._there(found)
            self._stop_schedules()
            for stats in found:
                self._hold(stats, there.get(stats.name))
            while self._move_all(names, progress) >= self.batch:  # publishers may still be at the source
                pass
            if begun:
                for batch in self.target.waiting(begun):
                    self._drop_copies([message.id for message in batch])
            self._move_schedules()
            for name in names:
                self._go_on(name)
            return self._left(names)
        finally:
            self.target.unlock(_TURN, self._owner)

    def _left(self, names: Sequence[str]) -> Left:
        now = self.source.stats(names) if names else []
        running, dead = sum(one.running for one in now), sum(one.dead for one in now)
        return Left(running, self._stay["behind"], self._stay["steps"], dead)

    def _wait_for_turn(self) -> None:
        """Let a lease run out whose move was killed; raises CliError while another move is under way."""
        for _ in range(_LEASE // 1_000_000):
            if self.target.lock(_TURN, self._owner, _LEASE):
                return
            self.sleep(1)
        self._keep_turn()

    def _keep_turn(self) -> None:
        if not self.target.lock(_TURN, self._owner, _LEASE):
            raise CliError("another taskmq move into this store is under way; repeat this when it has ended", FAILED)

    # ── queues ──

    @staticmethod
    def _mark(queue: str) -> str:
        """The named lease that says: a move has paused this queue, and nobody else."""
        return f"{_TURN}:{hashlib.blake2b(queue.encode(), digest_size=16).hexdigest()}"

    def _works(self, store: MovingStore, stats: QueueStats) -> bool:
        """Whether no operator has paused this queue."""
        return not stats.config.paused or self._is_marked(store, stats.name)

    def _is_marked(self, store: MovingStore, queue: str) -> bool:
        mark = self._mark(queue)
        if not store.lock(mark, self._owner, 1):
            return True
        store.unlock(mark, self._owner)
        return False

    def _hold(self, stats: QueueStats, there: QueueStats | None) -> None:
        """Pause a queue in both stores, with its settings where the target has none of its own."""
        worked = self._works(self.source, stats)
        if worked if there is None else self._works(self.target, there):
            self.target.lock(self._mark(stats.name), _TURN, _MARKED)
        if worked:
            self.source.lock(self._mark(stats.name), _TURN, _MARKED)
        default = QueueConfig(paused=there is not None and there.config.paused)
        if there is None or there.config == default:
            values = {one.name: getattr(stats.config, one.name) for one in fields(QueueConfig) if one.name != "paused"}
            changes = {name: value for name, value in values.items() if value != getattr(default, name)}
            self.target.change_queue(stats.name, {**changes, "paused": True})
        else:
            self.target.pause_queue(stats.name, True)
        self.source.pause_queue(stats.name, True)

    def _go_on(self, queue: str) -> None:
        if self._is_marked(self.target, queue):
            self.target.pause_queue(queue, False)
            self.target.unlock(self._mark(queue), _TURN)

    def _stopped(self, queue: str) -> set[str]:
        """The ordered partitions that cannot move now, and parallel ones that are blocked."""
        now = self.source.now()
        stopped: set[str] = set()
        for info in self.source.partitions(queue, stopped=True):
            if info.paused:
                self.target.pause_partition(queue, info.code, True)
            if info.held_by is not None or (info.blocked_until or 0) > now:
                stopped.add(info.code)
        page = self.source.line(Line(queue=queue, state=TaskState.RUNNING, limit=_PAGE, brief=True))
        while True:
            stopped.update(task.partition for task in page.tasks if (task.partition or "").startswith("!"))  # type: ignore[misc]
            if page.cursor is None:
                return stopped
            after = page.cursor
            page = self.source.line(Line(queue=queue, state=TaskState.RUNNING, limit=_PAGE, brief=True, after=after))

    # ── schedules ──

    def _schedules(self) -> Iterator[list[ScheduleRow]]:
        rows = [row for row in scheduling(self.source).schedules() if not self.queues or row.queue in self.queues]
        for start in range(0, len(rows), _PAGE):
            yield rows[start : start + _PAGE]

    def _stop_schedules(self) -> None:
        """Nobody looks at those of the source any more."""
        keeper = scheduling(self.source)
        done = False
        while not done:  # else somebody has changed one meanwhile
            done = True
            for rows in self._schedules():
                writes = [
                    WriteSchedule(
                        name=row.name,
                        seen=row.revision,
                        queue=row.queue,
                        row=replace(row, due_at=None, revision=getrandbits(53)),
                    )
                    for row in rows
                    if row.due_at is not None
                ]
                done &= not writes or all(keeper.write_schedules(writes))

    def _move_schedules(self) -> None:
        for rows in self._schedules():
            now = self.target.now()
            new = [WriteSchedule(name=row.name, seen=None, row=replace(row, due_at=now)) for row in rows]
            self.schedules += sum(scheduling(self.target).write_schedules(new))
            gone = [WriteSchedule(name=row.name, seen=row.revision, queue=row.queue, row=None) for row in rows]
            scheduling(self.source).write_schedules(gone)

    # ── tasks ──

    def _move_all(self, names: Sequence[str], progress: Callable[[int], None]) -> int:
        """Move what waits now and can move; how many there were."""
        before, stopped = self.moved, {name: self._stopped(name) for name in names}
        self._stay.clear()
        for batch in self.source.waiting(names, self.batch):
            why = [_why_it_stays(message, stopped[message.queue]) for message in batch]
            self._stay.update(filter(None, why))
            messages = [message for message, reason in zip(batch, why, strict=True) if reason is None]
            if messages:
                self._keep_turn()
                self._publish(messages)
                self.moved += self._let_go([message.id for message in messages])
            progress(len(messages))
        return self.moved - before

    def _publish(self, messages: Sequence[Message]) -> None:
        """Store these at the target; those that have been there before, and moved away, come back in their order."""
        pairs = list(zip(messages, self._send(messages), strict=True))
        own = [message for message, receipt in pairs if receipt.id == message.id]  # else another task has its key
        known = [receipt.id for message, receipt in pairs if receipt.duplicate and receipt.id == message.id]
        infos = self.target.get(known) if known else []
        if all(info is not None and info.reason != MOVED for info in infos):
            return
        ran = {info.id for info in infos if info is not None and info.reason != MOVED and not _waits(info)}
        back = [message for message in own if message.id not in ran]
        self._delete([message.id for message in back])
        self._send([message if message.key_ttl is None else _without_key(message) for message in back])

    def _send(self, messages: Sequence[Message]) -> list[Receipt]:
        def send(messages: Sequence[Message]) -> list[Receipt]:
            return self.target.publish(Publish(messages=messages))

        return keyed.publish(self.target, messages, send) if messages else []

    def _let_go(self, task_ids: Sequence[str]) -> int:
        """End these at the source, or delete the copies of those that do not wait there any more."""
        if self.source.let_go(task_ids) == len(task_ids):
            return len(task_ids)
        return len(task_ids) - self._drop_copies(task_ids)

    def _drop_copies(self, task_ids: Sequence[str]) -> int:
        """Delete those that the source has not let go; how many there were."""
        infos = self.source.get(task_ids)
        stay = [info.id for info in infos if info is not None and info.reason != MOVED]
        self._delete(stay)
        return len(stay)

    def _delete(self, task_ids: Sequence[str]) -> None:
        if task_ids:
            self.target.cancel(task_ids)
            self.target.purge(task_ids)


def _waits(info: TaskInfo) -> bool:
    return not info.state.terminal and info.state is not TaskState.RUNNING


def _without_key(message: Message) -> Message:
    """One whose key has an end of its own: that outlives the record, and is still this task's."""
    return replace(message, key=None, key_ttl=None)


def _why_it_stays(message: Message, stopped: set[str]) -> str | None:
    """The field of ``Left`` that counts it; None: it can move."""
    if is_step(message.id) or (b'"returned"' in message.body and codec.decode(message.body).returned is not None):
        return "steps"
    return "behind" if message.partition is not None and message.partition.code in stopped else None


def _are_one(one: MovingStore, other: MovingStore) -> bool:
    """Whether two URLs lead to the same place: a named lease taken here is taken there."""
    name = f"{_TURN}:{new_id()}"
    one.lock(name, "one", _LEASE)
    try:
        return not other.lock(name, "other", _LEASE)
    finally:
        other.unlock(name, "other")
        one.unlock(name, "one")
