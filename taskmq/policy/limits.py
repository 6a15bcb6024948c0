"""Concurrency limits by key (model.md §8). Essay: parking.

A claim that meets a task whose key is full cannot just pass it by: behind a million such tasks every claim would walk a
million. So the task is *parked*: it leaves its line and waits with its key, in a line of (handler, limit) – the limit
because each task has its own, the handler because a claim may not be able to run another one's. When a slot frees, each
such line is *owed* the return of one task; the next claim of its queue puts it back in its place, and the claim rule
decides as ever. So for each handler there stand in line at least as many of the best tasks of a key as it has free
slots, and that is all a claim needs.

* Owed, not returned at once: only a claim of that queue holds what is needed to change its lines, and a queue that
  nobody claims from must not fill its lines for nothing. Never more than n are owed, nor more than slots are free.
* A limit with a rate is full without a token, too, and a token that comes is a slot that frees (key_rate.py). Nobody is
  there when it does: a line knows the moment, and the first claim of its queue after that counts what has come since
  it was last ``seen``. While n is reached the line knows no moment: whoever frees a slot sees to it.
* What was returned may not start after all: it is cancelled, its partition is paused, blocked or full, or something
  more urgent came before it in its ordered partition. Then another one is owed, or the slot would stay idle.
* A task that would enter the line of a full key is parked at once: a million published behind a full key cost claims
  nothing. (Not in an ordered partition: there it stands behind its head.)
* An ordered partition waits with its parked head, unless something more urgent comes before it; a parked task of a
  parallel one lets the next go.

Who returns first
    Partitions that share a key take turns at its slots as they do at workers (partition_fairness.py): otherwise the
    tenant that published most before the others would have every slot of the key until it is done. Each task gets a
    *tag* when it is parked – its partition's last one plus a turn, or, if none of it is parked here, the line's join
    counter – and the highest priority, then the smallest tag returns. So no partition's tag ever changes while it
    waits. A tag belongs to a partition's turn and not to the task that brought it: what returns is that partition's
    first task. In an aging queue waiting is the fairness, and there are no tags.

Stores keep the parked tasks themselves, in the order of their lines; here is only the arithmetic.

Rejected: *return all when a slot frees* (a million), *a line per key in each queue* (a claim would merge as many lines
as there are keys), *pass by and remember nothing* (every claim walks), *first parked, first returned* (no turns).
"""

from __future__ import annotations

from typing import Generic, TypeVar

from taskmq.policy import key_rate
from taskmq.policy.partition_fairness import U
from taskmq.policy.window import Window
from taskmq.queue import Limit

L = TypeVar("L")
"""How the store names a handler of a queue."""

LOOK = 100
"""How far into the line of a partition that stopped one looks for tasks with a limit."""
PARK = 100
"""Most tasks that one claim parks, and most that it puts back into the lines of a queue."""


class ParkedLine:
    """The parked tasks of one key, handler and limit: how many, how many of them are owed their return, their turns.

    ``v`` and ``j``: virtual time and join counter, as those of a queue. ``seen``: of a limit with a rate, until when
    the tokens that came are among what is owed.
    """

    __slots__ = ("j", "owed", "parked", "seen", "v")

    def __init__(self, parked: int = 0, owed: int = 0, v: int = 0, j: int = 0, seen: int = 0) -> None:
        self.parked = parked
        self.owed = owed
        self.v = v
        self.j = j
        self.seen = seen

    def tag(self, last: int | None, weight: int) -> int:
        """The tag of a task that is parked now; ``last``: the greatest of its partition's in this line, if any."""
        if last is not None:
            return last + round(U / weight)
        self.j = max(self.j + 1, self.v)
        return self.j


class LimitedKey(Generic[L]):
    """One key: its tasks in workers' hands, what their rates have booked, and its parked ones by (handler, limit).

    ``booked``  until when, by ``key_rate.py`` · ``windows``  the recent starts of its rates that are sliding windows
    ``now``     the time of whoever looks
    """

    __slots__ = ("booked", "lines", "now", "running", "windows")

    def __init__(self, running: int = 0, booked: int = 0, now: int = 0) -> None:
        self.running = running
        self.booked = booked
        self.windows: list[Window] = []
        self.now = now
        self.lines: dict[tuple[L, Limit], ParkedLine] = {}

    def free(self, limit: Limit) -> int:
        """How many tasks with this limit may start; 0 or less: none."""
        rate = limit.pace
        if rate is None:
            return (limit.n or 0) - self.running
        tokens = key_rate.tokens(rate, self.booked, self.now, self.windows)
        return tokens if limit.n is None else min(tokens, limit.n - self.running)

    @property
    def kept_until(self) -> int:
        """Return the time from which its past starts no longer matter."""
        return max([self.booked, *(window.end for window in self.windows)])

    def empty(self) -> bool:
        """Whether nothing keeps it."""
        return not self.running and not self.lines and self.kept_until <= self.now

    def start(self, limit: Limit) -> None:
        """A slot is taken, and a token."""
        self.running += 1
        if limit.pace is not None:
            self.booked = key_rate.book(limit.pace, self.booked, self.now)
            if limit.pace.is_window:
                needed = [one for one in self.windows if self.lines or one.end > self.now]  # lines count from the past
                self.windows = key_rate.count_start(limit.pace, needed, self.now)

    def release(self) -> None:
        """A slot is given back; every line that can use it is owed a return."""
        self.running -= 1
        for handler, limit in self.lines:
            self.missed(handler, limit)

    def missed(self, handler: L, limit: Limit) -> None:
        """A task that stood in line for a free slot cannot take it: another one may."""
        line = self.lines.get((handler, limit))
        if line is not None and line.owed < _most(limit) and self.free(limit) > 0:
            line.owed += 1

    def opens_at(self, handler: L, limit: Limit) -> int | None:
        """When the next token comes for which this line is owed a return; None: none comes, or no slot is free."""
        if limit.pace is None or (limit.n is not None and self.running >= limit.n):
            return None
        return key_rate.next_token_at(limit.pace, self.booked, self.lines[handler, limit].seen, self.windows)

    def open(self, handler: L, limit: Limit) -> None:
        """Tokens have come: so many more tasks of this line are owed their return."""
        line = self.lines.get((handler, limit))
        if line is not None and limit.pace is not None:
            came = key_rate.came(limit.pace, self.booked, line.seen, self.now, self.windows)
            line.owed = min(_most(limit), line.owed + came)
            line.seen = self.now

    def park(self, handler: L, limit: Limit) -> ParkedLine:
        """A task waits for a slot, in this line."""
        line = self.lines.setdefault((handler, limit), ParkedLine(seen=self.now))
        line.parked += 1
        return line

    def unpark(self, handler: L, limit: Limit, tag: int) -> None:
        """One waits no more: it returns, or it has ended."""
        line = self.lines[handler, limit]
        line.parked -= 1
        line.v = max(line.v, tag)
        if not line.parked:
            del self.lines[handler, limit]

    def owed(self, handler: L, limit: Limit) -> int:
        """How many tasks are to return to this line's queue now."""
        line = self.lines.get((handler, limit))
        if line is None:
            return 0
        line.owed = max(0, min(line.owed, self.free(limit)))
        return min(line.owed, line.parked)

    def returned(self, handler: L, limit: Limit) -> None:
        """One that was owed stands in line and can start."""
        line = self.lines.get((handler, limit))
        if line is not None:
            line.owed -= 1


def _most(limit: Limit) -> int:
    """Most tasks with this limit that may ever start at once."""
    return limit.n if limit.n is not None else key_rate.burst(limit.pace) if limit.pace is not None else 0


class Parking:
    """How many tasks one claim has parked, over all its queues; ``over``: it would have been more than it may."""

    def __init__(self) -> None:
        self._parked = 0

    @property
    def over(self) -> bool:
        """Whether the claim stopped early."""
        return self._parked > PARK

    def may_park(self) -> bool:
        """Whether one more may be parked; counts it."""
        self._parked += 1
        return self._parked <= PARK
