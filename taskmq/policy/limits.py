"""Concurrency limits by key, and the parking of tasks whose key is full (model.md §8).

A claim cannot simply skip a task whose key is full, or every claim might scan a million such tasks. The task is
*parked* instead: it moves from its ready list to a list that belongs to its key. There is one such list per (handler,
limit), because tasks with the same key may have different limits, and a claim may be unable to run some handlers.

When a slot is freed, each parked list is *owed* the return of one task. The next claim on its queue moves that task
back to its original position, and the claim rule then applies as usual. For each handler, the ready lists thus hold at
least as many of a key's best tasks as the key has free slots, which is all that a claim needs.

* A task is owed instead of being returned immediately, because only a claim on its queue holds the locks for that
  queue's ready lists, and a queue without workers should not refill them. The number owed never exceeds n or the
  number of free slots.
* A limit with a rate is also full when it has no token, and a new token frees a slot (key_rate.py). No process is
  involved at that instant, so the list records when the token is due. The first later claim on its queue counts the
  tokens that arrived since ``seen``. While n is reached, no time is recorded; it is set again when a slot is freed.
* A returned task may be unable to start after all: it was cancelled, its partition is paused, blocked or full, or a
  more urgent task entered its ordered partition. Another return is then owed, or the slot would stay idle.
* A task whose key is already full is parked as soon as it would enter a ready list, so it costs claims nothing. In an
  ordered partition it waits behind the head instead.
* An ordered partition waits with its parked head, unless a more urgent task enters it. In a parallel partition, the
  next task can proceed.

Order of return
    Partitions that share a key take turns at its slots, as they do for workers (partition_fairness.py). Otherwise the
    tenant that enqueued first would occupy every slot until it was done. Each task gets a *tag* when it is parked: its
    partition's last tag plus one turn, or the list's join counter if the partition has no task in the list. The highest
    priority returns first, then the smallest tag, so tags never change while tasks wait. A tag represents a turn of the
    partition, and the task that returns is that partition's first. An aging queue is already fair and uses no tags.

Stores keep the parked tasks, in the order of their lists. This module contains only the arithmetic.
"""

from __future__ import annotations

from typing import Generic, TypeVar

from taskmq.policy import key_rate
from taskmq.policy.partition_fairness import U
from taskmq.policy.window import Window
from taskmq.queue import Limit

L = TypeVar("L")
"""The type with which a store identifies a handler of a queue."""

MAX_SCANNED = 100
"""How many tasks of a stopped partition are scanned for limits."""
MAX_PARKED = 100
"""The maximum number of tasks that one claim parks, and that it returns to the ready lists of one queue."""


class ParkedCounters:
    """The counters of the parked tasks for one key, handler and limit.

    ``parked`` is their number, and ``owed`` how many are due to return. ``v`` and ``j`` are the virtual time and join
    counter, as for a queue. For a limit with a rate, ``seen`` is the time up to which new tokens have been added to
    ``owed``.
    """

    __slots__ = ("j", "owed", "parked", "seen", "v")

    def __init__(self, parked: int = 0, owed: int = 0, v: int = 0, j: int = 0, seen: int = 0) -> None:
        self.parked = parked
        self.owed = owed
        self.v = v
        self.j = j
        self.seen = seen

    def tag(self, last: int | None, weight: int) -> int:
        """Return the tag for a newly parked task. ``last`` is its partition's largest tag in this list, if any."""
        if last is not None:
            return last + round(U / weight)
        self.j = max(self.j + 1, self.v)
        return self.j


class LimitedKey(Generic[L]):
    """The state of one limit key: its claimed tasks, its rate bookings, and its parked lists by (handler, limit).

    ``booked`` is the time until which the key is booked (``key_rate.py``), ``windows`` holds the recent starts of its
    sliding-window rates, and ``now`` is the caller's current time.
    """

    __slots__ = ("booked", "now", "parked_lists", "running", "windows")

    def __init__(self, running: int = 0, booked: int = 0, now: int = 0) -> None:
        self.running = running
        self.booked = booked
        self.windows: list[Window] = []
        self.now = now
        self.parked_lists: dict[tuple[L, Limit], ParkedCounters] = {}

    @property
    def lines(self) -> dict[tuple[L, Limit], ParkedCounters]:
        """Return ``parked_lists``. This is its name in 0.1.0."""
        return self.parked_lists

    def free(self, limit: Limit) -> int:
        """Return how many tasks with this limit may start. The result may be negative."""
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
        """Return whether the key has no state left and can be deleted."""
        return not self.running and not self.parked_lists and self.kept_until <= self.now

    def start(self, limit: Limit) -> None:
        """Take a slot and, if the limit has a rate, a token."""
        self.running += 1
        if limit.pace is not None:
            self.booked = key_rate.book(limit.pace, self.booked, self.now)
            if limit.pace.is_window:
                # parked lists still count from earlier times
                needed = [window for window in self.windows if self.parked_lists or window.end > self.now]
                self.windows = key_rate.count_start(limit.pace, needed, self.now)

    def release(self) -> None:
        """Free a slot. Every parked list that can use it is owed a return."""
        self.running -= 1
        for handler, limit in self.parked_lists:
            self.missed(handler, limit)

    def missed(self, handler: L, limit: Limit) -> None:
        """Owe this list another return, if a slot is free, because the task that could have used it cannot start."""
        parked_list = self.parked_lists.get((handler, limit))
        if parked_list is not None and parked_list.owed < _max_starts(limit) and self.free(limit) > 0:
            parked_list.owed += 1

    def opens_at(self, handler: L, limit: Limit) -> int | None:
        """Return when the next token for this list arrives, or None if none is pending or no slot is free."""
        if limit.pace is None or (limit.n is not None and self.running >= limit.n):
            return None
        return key_rate.next_token_at(limit.pace, self.booked, self.parked_lists[handler, limit].seen, self.windows)

    def open(self, handler: L, limit: Limit) -> None:
        """Add one owed return to this list for each token that has arrived since it was last checked."""
        parked_list = self.parked_lists.get((handler, limit))
        if parked_list is not None and limit.pace is not None:
            tokens_gained = key_rate.tokens_gained(limit.pace, self.booked, parked_list.seen, self.now, self.windows)
            parked_list.owed = min(_max_starts(limit), parked_list.owed + tokens_gained)
            parked_list.seen = self.now

    def park(self, handler: L, limit: Limit) -> ParkedCounters:
        """Count a newly parked task and return its list."""
        parked_list = self.parked_lists.setdefault((handler, limit), ParkedCounters(seen=self.now))
        parked_list.parked += 1
        return parked_list

    def unpark(self, handler: L, limit: Limit, tag: int) -> None:
        """Remove a parked task from the counters, because it has returned or finished."""
        parked_list = self.parked_lists[handler, limit]
        parked_list.parked -= 1
        parked_list.v = max(parked_list.v, tag)
        if not parked_list.parked:
            del self.parked_lists[handler, limit]

    def owed(self, handler: L, limit: Limit) -> int:
        """Return how many of this list's tasks should return to their queue now."""
        parked_list = self.parked_lists.get((handler, limit))
        if parked_list is None:
            return 0
        parked_list.owed = max(0, min(parked_list.owed, self.free(limit)))
        return min(parked_list.owed, parked_list.parked)

    def returned(self, handler: L, limit: Limit) -> None:
        """Record that an owed task is back in its ready list and can start."""
        parked_list = self.parked_lists.get((handler, limit))
        if parked_list is not None:
            parked_list.owed -= 1


def _max_starts(limit: Limit) -> int:
    """Return the maximum number of tasks with this limit that can ever start together."""
    return limit.n if limit.n is not None else key_rate.burst(limit.pace) if limit.pace is not None else 0


class Parking:
    """The number of tasks that one claim has parked, across all its queues."""

    def __init__(self) -> None:
        self._parked = 0

    @property
    def over(self) -> bool:
        """Whether the claim stopped early because it reached the parking limit."""
        return self._parked > MAX_PARKED

    def may_park(self) -> bool:
        """Count one more parked task, and return whether it is within the limit."""
        self._parked += 1
        return self._parked <= MAX_PARKED


# Names of 0.1.0, which third-party stores import.
LOOK = MAX_SCANNED
PARK = MAX_PARKED
ParkedLine = ParkedCounters
