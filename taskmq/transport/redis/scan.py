"""How ``find`` goes through more tasks than a page may look at.

It follows the sets that there are, in the order of a task's life: what may be due within the hour, is parked, in line,
in partitions, runs, has ended; and at last what is due later. So what moves on between two pages is met again rather
than missed. Only what comes back from a worker may be missed, if all states are asked for. Of each set the latest come
first: the last published of a line, the last that has ended. Partitions come by their codes.

A page looks at ``look`` tasks at most. Besides it sends a few commands for each queue, and one for each set where tasks
may be; and where it comes to partitions or to limits by key, it reads the names of all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import NamedTuple

import msgspec

from taskmq._utils.validation import MAX_PRIORITY
from taskmq.message import DEFAULT_RETENTION_BAD, DEFAULT_RETENTION_OK
from taskmq.state import UNKNOWN, TaskState
from taskmq.transport.base import Find
from taskmq.transport.redis.keys import Keys
from taskmq.transport.redis.listing import CLAIM, PRIORITY, SPEC, Entry, Member, RedisListings, members
from taskmq.transport.redis.records import LETTER_OF, config, letters_of_spec, queue_state

WAITING = frozenset({TaskState.WAITING, TaskState.QUEUED, TaskState.RETRYING, TaskState.SCHEDULED})
SOON = 3_600_000_000
"""What is due so soon may enter its line while somebody reads page after page."""
FIRST = 10
"""How many members of each set are read before it is known which sets are needed."""
TOGETHER = 100
"""How many partitions are read in one exchange."""
_ALL = 1 << 62
"""Beyond every score, and with a minus before every one."""


def set_of_ended(states: Iterable[TaskState]) -> str | None:
    """Where the tasks are that have ended in one of these states."""
    ended = LETTER_OF.keys() & set(states)
    return None if not ended else "dead" if ended == {TaskState.FAILED} else "done"


class Spot(msgspec.Struct, frozen=True, array_like=True):
    """Where a walk goes on: in this part, behind what has this place there.

    ``began``  when the walk did
    ``queue`` ``name``  the set, in parts whose sets come one after the other
    """

    began: int
    part: int = 0
    at: int = 0
    member: str = ""
    queue: str = ""
    name: str = ""


class _Queue(NamedTuple):
    """A queue as far as it says where to look. ``specs``: those that are meant; ``ranks``: of priorities in line."""

    name: str
    keys: Keys
    aging: bool
    specs: Sequence[int]
    ranks: Sequence[int]
    flows: bool
    limited: bool

    def set(self, what: str) -> bytes:
        """The key of one of its sets."""
        return self.keys.of_queue(what, self.name)


class _Range(NamedTuple):
    """What a sorted set has between two scores. ``less``: by how much these are greater than the places in the part."""

    queue: str
    key: bytes
    low: int = -_ALL
    high: int = _ALL
    less: int = 0


class Walk:
    """The tasks of some queues that may fit, from a spot on."""

    def __init__(self, store: RedisListings, queues: Sequence[str], params: Find, start: Spot) -> None:
        self._store = store
        self._start = start
        self._partition = params.partition
        self._states = set(params.states or TaskState)
        self._queues = list(self._read(sorted(queues), params.handler))

    def _read(self, names: Sequence[str], handler: str | None) -> Iterator[_Queue]:
        """The queues that have, or had, tasks of the handler."""
        asked = [
            (command, self._store._at_queue(name).of_queue(what, name))
            for name in names
            for command, what in (("GET", "state"), ("GET", "conf"), ("HGETALL", "counts"))
        ]
        replies = self._store._commands(asked)
        for name, text, conf, counts in zip(names, replies[::3], replies[1::3], replies[2::3], strict=True):
            state = queue_state(text)
            specs = [*range(1, state.specs + 1)]
            if handler is not None:
                meant = self._store._specs_of(name, handler)
                specs = [spec for spec in specs if letters_of_spec(spec) in meant]
            count = dict(zip(counts[::2], counts[1::2], strict=True))
            if specs:
                yield _Queue(
                    name=name,
                    keys=self._store._at_queue(name),
                    aging=config(conf or b"").aging_us > 0,
                    specs=specs,
                    ranks=[
                        rank for rank in range(MAX_PRIORITY + 1) if int(count.get(b"r%d" % (MAX_PRIORITY - rank), 0))
                    ],
                    flows=state.flows > 0,
                    limited=state.limited,
                )

    def entries(self) -> Iterator[Entry[Spot]]:
        """All of them, each with its spot."""
        waits, stands = self._states & WAITING, self._states & WAITING - {TaskState.SCHEDULED}
        parts: list[tuple[object, Callable[[Spot | None], Iterator[Entry[Spot]]]]] = [
            (waits, self._due_soon),
            (stands, self._parked),
            (stands, self._in_line),
            (stands, self._in_aging_line),
            (stands, self._in_partitions),
            (TaskState.RUNNING in self._states, self._running),
            (set_of_ended(self._states), self._ended),
            (waits, self._due_later),
        ]
        for part in range(self._start.part, len(parts)):
            asked, entries = parts[part]
            for spot, queue, tail in (
                entries(self._start if part == self._start.part and self._start.member else None) if asked else ()
            ):
                yield msgspec.structs.replace(spot, began=self._start.began, part=part), queue, tail

    # ── its parts ──

    def _due_soon(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        """With the steps that wait for others, because nobody knows when these will end."""
        return self._merged([*self._due(low=UNKNOWN), *self._due(high=self._start.began + SOON)], start)

    def _due_later(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        return self._merged(self._due(low=self._start.began + SOON + 1, high=UNKNOWN - 1), start)

    def _due(self, **scores: int) -> list[_Range]:
        """What waits outside of its line."""
        return [
            _Range(queue.name, queue.set(what), **scores) for queue in self._queues for what in ("delayed", "retries")
        ]

    def _parked(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        """What waits for a slot of a limit."""
        return self._one_by_one(self._store._parked([queue.name for queue in self._queues if queue.limited]), start)

    def _in_line(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        """All lines by priority as one, in the order of publishing."""
        ranges = [
            _Range(queue.name, key, rank * PRIORITY, (rank + 1) * PRIORITY - 1, less=rank * PRIORITY)
            for queue, key in self._lines(aging=False)
            for rank in queue.ranks
        ]
        return self._merged(ranges, start)

    def _in_aging_line(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        return self._merged([_Range(queue.name, key) for queue, key in self._lines(aging=True)], start)

    def _lines(self, *, aging: bool) -> Iterator[tuple[_Queue, bytes]]:
        for queue in self._queues:
            if queue.aging is aging and queue.ranks and not self._partition:
                yield from ((queue, queue.set(f"line:{spec}")) for spec in queue.specs)

    def _in_partitions(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        for queue in self._queues:
            if queue.flows and (start is None or queue.name >= start.queue):
                codes = self._store._codes(queue.name) if self._partition is None else [self._partition.encode()]
                sets = ((queue.name, code.decode(), queue.keys.partition(queue.name, code)) for code in codes)
                yield from self._one_by_one(sets, start)

    def _running(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        """The next end of a lease first: leases are renewed meanwhile."""
        ranges = [_Range(queue.name, queue.set("leases")) for queue in self._queues]
        return self._merged(ranges, start, CLAIM + SPEC, backwards=False)

    def _ended(self, start: Spot | None) -> Iterator[Entry[Spot]]:
        """The latest end first. It follows from the retention, a day or a week, but for tasks with one of their own."""
        if set_of_ended(self._states) == "dead":
            return self._merged([_Range(queue.name, queue.set("dead")) for queue in self._queues], start, 0)
        edge = self._start.began + DEFAULT_RETENTION_OK
        ranges = []
        for queue in self._queues:
            ranges.append(_Range(queue.name, queue.set("done"), high=edge, less=DEFAULT_RETENTION_OK))
            ranges.append(_Range(queue.name, queue.set("done"), low=edge + 1, less=DEFAULT_RETENTION_BAD))
        return self._merged(ranges, start, 0)

    # ── ranges of sets ──

    def _merged(
        self, ranges: Sequence[_Range], start: Spot | None, begins: int = SPEC, *, backwards: bool = True
    ) -> Iterator[Entry[Spot]]:
        """Several ranges as one. ``begins``: where in a member the spec does, or the id."""
        begun = []
        for one in ranges:
            edge = (one.high, b"\xff") if backwards else (one.low, b"")
            place = edge if start is None else (start.at + one.less, start.member.encode())
            begun.append((one, min(edge, place) if backwards else max(edge, place)))
        each = map(_placed, ranges, self._members(begun, backwards=backwards))
        for at, member, queue in merge(*each, reverse=backwards):
            yield Spot(0, at=at, member=member.decode()), queue, member[begins:]

    def _one_by_one(self, sets: Iterable[tuple[str, str, bytes]], start: Spot | None) -> Iterator[Entry[Spot]]:
        """Sets, each with its queue and its name, one after the other."""
        first = ("", "") if start is None else (start.queue, start.name)
        left = (one for one in sets if one[:2] >= first)
        while some := list(islice(left, TOGETHER)):
            begun = []
            for queue, name, key in some:
                goes_on = start is not None and (queue, name) == first
                place = (start.at, start.member.encode()) if goes_on and start is not None else (_ALL, b"")
                begun.append((_Range(queue, key), place))
            for (queue, name, _), found in zip(some, self._members(begun), strict=True):
                for at, member in found:
                    yield Spot(0, at=at, member=member.decode(), queue=queue, name=name), queue, member[SPEC:]

    def _members(self, begun: Sequence[tuple[_Range, Member]], *, backwards: bool = True) -> list[Iterator[Member]]:
        """What these ranges have behind a place. Their first members are read in one exchange."""
        asked = [
            ("ZREVRANGEBYSCORE", one.key, place[0], one.low, "WITHSCORES", "LIMIT", 0, FIRST)
            if backwards
            else ("ZRANGEBYSCORE", one.key, place[0], one.high, "WITHSCORES", "LIMIT", 0, FIRST)
            for one, place in begun
        ]
        replies = self._store._commands(asked)
        return [
            self._behind(one, place, members(reply), backwards=backwards)
            for (one, place), reply in zip(begun, replies, strict=True)
        ]

    def _behind(self, one: _Range, place: Member, first: Sequence[Member], *, backwards: bool) -> Iterator[Member]:
        yield from (entry for entry in first if (entry < place if backwards else entry > place))
        if len(first) == FIRST:
            place = min(place, first[-1]) if backwards else max(place, first[-1])
            for entry in self._store._walk(one.key, place, backwards=backwards):
                if not one.low <= entry[0] <= one.high:
                    return
                yield entry


def _placed(one: _Range, found: Iterator[Member]) -> Iterator[tuple[int, bytes, str]]:
    """Members with their places in the part."""
    return ((score - one.less, member, one.queue) for score, member in found)
