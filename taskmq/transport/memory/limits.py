"""The memory store's concurrency limits: the keys, and the parked tasks in order. The rule is ``policy/limits.py``."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice, takewhile
from typing import NamedTuple

from sortedcontainers import SortedDict, SortedList

from taskmq.policy.limits import LimitedKey
from taskmq.policy.order import Key
from taskmq.queue import Limit
from taskmq.transport.base import LimitInfo
from taskmq.transport.memory.lines import Spec
from taskmq.transport.terms import terms

QueueHandler = tuple[str, Spec]
"""A handler of a queue."""


class Line(NamedTuple):
    """Where a task of a limit is parked. ``order``: that of the lines in which tasks return; no two have the same."""

    order: tuple[str, str, int, str, Spec]
    limit: Limit

    @classmethod
    def of(cls, limit: Limit, queue: str, spec: Spec) -> Line:
        """The line of this limit for a handler of a queue."""
        return cls((terms(limit), limit.key, limit.n or 0, queue, spec), limit)

    @property
    def key(self) -> str:
        """The limit's key."""
        return self.limit.key

    @property
    def queue(self) -> str:
        """The handler's queue."""
        return self.order[3]

    @property
    def place(self) -> QueueHandler:
        """The handler's queue and spec."""
        return self.order[3:]


class Waiting:
    """The parked tasks of one line, each with the tag of its turn."""

    def __init__(self) -> None:
        self._order: SortedList[tuple[int, int, int, int, str]] = SortedList()
        """(first and second part of the sort key, tag, seq, partition)."""
        self._tags: dict[int, tuple[Key, int, str]] = {}
        """seq → sort key, tag, partition."""
        self._keys: dict[str, SortedList[Key]] = {}
        self._of: dict[str, SortedList[int]] = {}
        """Partition → its tags."""

    def __bool__(self) -> bool:
        return bool(self._tags)

    def last(self, code: str) -> int | None:
        """The greatest tag of a partition."""
        return self._of[code][-1] if code in self._of else None

    def add(self, key: Key, tag: int, code: str) -> None:
        """A task is parked."""
        self._tags[key[2]] = (key, tag, code)
        self._order.add((key[0], key[1], tag, key[2], code))
        self._keys.setdefault(code, SortedList()).add(key)
        self._of.setdefault(code, SortedList()).add(tag)

    def remove(self, seq: int) -> int:
        """A task is parked no more; its tag."""
        key, tag, code = self._tags.pop(seq)
        self._order.remove((key[0], key[1], tag, seq, code))
        self._keys[code].remove(key)
        self._of[code].remove(tag)
        if not self._keys[code]:
            del self._keys[code], self._of[code]
        return tag

    def first(self) -> Key:
        """The task that returns next: its partition's first, which gets the tag of the turn."""
        *_, seq, code = self._order[0]
        key, tag, _ = self._tags[seq]
        best: Key = self._keys[code][0]
        if best != key:
            other = self.remove(best[2])
            self.remove(seq)
            self.add(best, tag, code)
            self.add(key, other, code)
        return best


class Limits:
    """All keys of the store. ``now``: the time of the verb that looks."""

    def __init__(self) -> None:
        self.now = 0
        self._keys: dict[str, LimitedKey[QueueHandler]] = {}
        self._waiting: dict[Line, Waiting] = {}
        self._owing: dict[str, SortedDict[Line, None]] = {}
        """Queue → its lines that are owed a return."""
        self._opening: dict[str, SortedList[tuple[int, Line]]] = {}
        """Queue → its lines for which a token comes, by that time."""
        self._opens: dict[Line, int] = {}
        """The times in it."""
        self._booked: SortedDict[tuple[int, str], None] = SortedDict()
        """(booked until, key) of keys that may have nothing else."""

    def _key(self, key: str) -> LimitedKey[QueueHandler]:
        known = self._keys.setdefault(key, LimitedKey())
        known.now = self.now
        return known

    def free(self, limit: Limit) -> int:
        """How many tasks with this limit may start."""
        return (self._key(limit.key) if limit.key in self._keys else LimitedKey[QueueHandler]()).free(limit)

    def start(self, limit: Limit) -> None:
        """A slot is taken."""
        self._key(limit.key).start(limit)
        self._noted(limit.key)

    def release(self, limit: Limit) -> None:
        """A slot is given back."""
        self._key(limit.key).release()
        self._noted(limit.key)

    def missed(self, line: Line) -> None:
        """A task that stood in line for a free slot cannot take it."""
        if line.key in self._keys:
            self._key(line.key).missed(line.place, line.limit)
            self._noted(line.key)

    def park(self, line: Line, key: Key, code: str, weight: int, *, turns: bool) -> None:
        """A task waits for a slot; ``turns``: partitions take turns at them."""
        parked = self._key(line.key).park(line.place, line.limit)
        waiting = self._waiting.setdefault(line, Waiting())
        waiting.add(key, parked.tag(waiting.last(code), weight) if turns else 0, code)
        self._noted(line.key)

    def unpark(self, line: Line, seq: int) -> None:
        """A parked task returns to its line, or has ended."""
        waiting = self._waiting[line]
        tag = waiting.remove(seq)
        self._key(line.key).unpark(line.place, line.limit, tag)
        if not waiting:
            del self._waiting[line]
            self._settled(line)
            self._expect(line, None)
        self._noted(line.key)

    def reorder(self, line: Line, key: Key, code: str) -> None:
        """Give a parked task its new key, and reset its turn."""
        self._waiting[line].remove(key[2])
        self._waiting[line].add(key, 0, code)

    def open(self, queue: str, most: int) -> int:
        """Count the tokens that have come for lines of this queue; for how many lines, at most so many."""
        opening = self._opening.get(queue, ())
        lines = [line for _, line in takewhile(lambda entry: entry[0] <= self.now, islice(opening, most))]
        for line in lines:
            self._key(line.key).open(line.place, line.limit)
            self._noted(line.key)
        return len(lines)

    def opens_at(self, queue: str) -> int | None:
        """When the next token comes for a parked task of this queue."""
        return self._opening[queue][0][0] if self._opening.get(queue) else None

    def owing(self, queue: str) -> list[Line]:
        """The lines that are owed a return, by terms, key, n and handler."""
        return list(self._owing.get(queue, ()))

    def first_owed(self, line: Line) -> Key | None:
        """The next task that is to return to its line, if one is owed."""
        if line.key not in self._keys or not self._key(line.key).owed(line.place, line.limit):
            self._settled(line)
            return None
        return self._waiting[line].first()

    def returned(self, line: Line) -> None:
        """One that was owed stands in line and can start."""
        if line.key in self._keys:
            self._key(line.key).returned(line.place, line.limit)

    def _settled(self, line: Line) -> None:
        if line.queue in self._owing:
            self._owing[line.queue].pop(line, None)

    def _expect(self, line: Line, at: int | None) -> None:
        """The next token for this line comes then."""
        known = self._opens.pop(line, None)
        if known is not None:
            self._opening[line.queue].remove((known, line))
        if at is not None:
            self._opens[line] = at
            self._opening.setdefault(line.queue, SortedList()).add((at, line))

    def _noted(self, key: str) -> None:
        """Keep the indexes of who is owed and what comes, and forget a key that nothing keeps."""
        known = self._key(key)
        for ((queue, spec), limit), parked in known.lines.items():
            line = Line.of(limit, queue, spec)
            if parked.owed:
                self._owing.setdefault(queue, SortedDict())[line] = None
            if limit.rate is not None:
                self._expect(line, known.opens_at((queue, spec), limit))
        if known.kept_until > self.now and not (known.running or known.lines):
            self._booked[known.kept_until, key] = None
        if known.empty():
            del self._keys[key]

    def forget(self) -> None:
        """Forget keys that nothing but their starts has kept, and whose tokens are all back."""
        while self._booked and (first := self._booked.peekitem(0)[0])[0] <= self.now:
            del self._booked[first]
            if first[1] in self._keys:
                self._noted(first[1])

    def infos(self, keys: Iterable[str]) -> list[LimitInfo]:
        """These keys, or all, ordered."""
        self.forget()
        return [
            LimitInfo(
                key=key,
                running=known.running,
                parked=sum(line.parked for line in known.lines.values()),
                booked_until=known.booked if known.booked > self.now else None,
                windows=tuple(sorted(window for window in known.windows if window.end > self.now)),
            )
            for key, known in ((key, self._keys[key]) for key in sorted(set(keys) or self._keys) if key in self._keys)
        ]
