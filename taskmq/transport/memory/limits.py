"""Limit keys and their parked tasks in the memory store. The rules are in ``policy/limits.py``.

A task whose limit is full is *parked*: it moves from its ready list to a parked list of its limit key. When a slot is
freed, the *return* of a task is due, which the next claim on its queue carries out. A list that waits for a
rate token *opens* when that token is due. Partitions take turns within a list, ordered by their fairness *tags*. A
``key`` is a limit key if it is a string, and a task's sort key (``policy/order.py``) if it is a ``Key``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, takewhile
from typing import NamedTuple

from sortedcontainers import SortedDict, SortedList

from taskmq.policy.limits import LimitedKey, list_limit
from taskmq.policy.order import SEQ, Key, band_of
from taskmq.queue import Limit
from taskmq.transport.base import LimitInfo
from taskmq.transport.limit_encoding import terms
from taskmq.transport.memory.ready_lists import Spec

QueueHandler = tuple[str, Spec]
"""A handler of a queue."""


class ParkedList(NamedTuple):
    """Identifies a list of parked tasks. ``order`` is unique and sets the order in which lists return their tasks."""

    order: tuple[str, str, int, str, Spec]
    """(encoded rate and budget, limit key, n, queue, spec)."""
    limit: Limit

    @classmethod
    def of(cls, limit: Limit, queue: str, spec: Spec) -> ParkedList:
        """Return the list for this limit, queue and handler."""
        return cls((terms(limit), limit.key, limit.n or 0, queue, spec), list_limit(limit))

    @property
    def key(self) -> str:
        """The limit's key."""
        return self.limit.key

    @property
    def queue(self) -> str:
        """The handler's queue."""
        return self.order[3]

    @property
    def queue_handler(self) -> QueueHandler:
        """The handler's queue and spec."""
        return self.order[3:]


class ParkedTasks:
    """The parked tasks of one list, each with its fairness tag."""

    def __init__(self) -> None:
        self._order: SortedList[tuple[int, int, int, int, str]] = SortedList()
        """(first and second part of the sort key, tag, seq, partition)."""
        self._tags: dict[int, tuple[Key, int, str]] = {}
        """seq → sort key, tag, partition."""
        self._keys_by_partition: dict[str, SortedList[Key]] = {}
        self._tags_by_partition: dict[str, SortedList[int]] = {}

    def __bool__(self) -> bool:
        return bool(self._tags)

    def last(self, code: str) -> int | None:
        """Return the largest tag of a partition, or None if it has no parked tasks."""
        return self._tags_by_partition[code][-1] if code in self._tags_by_partition else None

    def add(self, key: Key, tag: int, code: str) -> None:
        """Add a parked task."""
        self._tags[key[SEQ]] = (key, tag, code)
        self._order.add((key[0], key[1], tag, key[SEQ], code))
        self._keys_by_partition.setdefault(code, SortedList()).add(key)
        self._tags_by_partition.setdefault(code, SortedList()).add(tag)

    def remove(self, seq: int) -> int:
        """Remove a parked task and return its tag."""
        key, tag, code = self._tags.pop(seq)
        self._order.remove((key[0], key[1], tag, seq, code))
        self._keys_by_partition[code].remove(key)
        self._tags_by_partition[code].remove(tag)
        if not self._keys_by_partition[code]:
            del self._keys_by_partition[code], self._tags_by_partition[code]
        return tag

    def next_seqs(self, count: int) -> list[int]:
        """Return the seqs of the tasks that have the next turns."""
        return [entry[3] for entry in islice(self._order, count)]

    def first(self) -> Key:
        """Return the next task to unpark: the first task of the partition with the next turn, which gets that tag."""
        *_, seq, code = self._order[0]
        key, tag, _ = self._tags[seq]
        first_key: Key = self._keys_by_partition[code][0]
        if first_key != key:  # swap the tags of the two tasks
            other_tag = self.remove(first_key[2])
            self.remove(seq)
            self.add(first_key, tag, code)
            self.add(key, other_tag, code)
        return first_key


class Limits:
    """All limit keys of the store. ``now`` is the time of the current operation."""

    def __init__(self) -> None:
        self.now = 0
        self._keys: SortedDict[str, LimitedKey[QueueHandler]] = SortedDict()
        self._parked_tasks: dict[ParkedList, ParkedTasks] = {}
        self._with_returns_due: dict[str, SortedDict[ParkedList, None]] = {}
        """For each queue, the lists in which a return is due."""
        self._token_timers: dict[str, SortedList[tuple[int, ParkedList]]] = {}
        """For each queue, the lists that await a rate token, ordered by the time when it becomes available."""
        self._next_token_at: dict[ParkedList, int] = {}
        """Each list's timestamp in ``_token_timers``."""
        self._idle_keys: SortedDict[tuple[int, str], None] = SortedDict()
        """(booked until, key) for keys that may be kept only for their rate state."""

    def _key(self, key: str) -> LimitedKey[QueueHandler]:
        key_state: LimitedKey[QueueHandler] | None = self._keys.get(key)
        if key_state is None:
            key_state = self._keys[key] = LimitedKey()
        key_state.now = self.now
        return key_state

    def free(self, limit: Limit) -> int:
        """Return how many tasks with this limit may start."""
        return (self._key(limit.key) if limit.key in self._keys else LimitedKey[QueueHandler]()).free(limit)

    def admits(self, queue_handler: QueueHandler, limit: Limit, key: Key) -> bool:
        """Return whether the task with this sort key may start."""
        if self.free(limit) <= 0:
            return False
        return (
            limit.budget is None
            or limit.key not in self._keys
            or self._key(limit.key).admits(queue_handler, limit, band_of(key))
        )

    def block(self, queue_handler: QueueHandler, limit: Limit, key: Key) -> None:
        """Record that a claim has found a ready task that may not start."""
        self._key(limit.key).block(queue_handler, limit, band_of(key))
        self._reindex(limit.key)

    def start(self, limit: Limit, queue_handler: QueueHandler | None = None, priority: int = 0) -> None:
        """Take a slot."""
        self._key(limit.key).start(limit, queue_handler, priority)
        self._reindex(limit.key)

    def correct(self, limit: Limit, cost: int | None, claimed_at: int, started_ago: int | None) -> None:
        """Replace the charge of a finished attempt, before its slot is released."""
        self._key(limit.key).correct_cost(limit, cost, claimed_at, started_ago)

    def pause(self, key: str, until: int) -> None:
        """Pause a key."""
        self._key(key).pause(until)
        self._reindex(key)

    def resume(self, key: str) -> None:
        """End the pause of a key."""
        self._key(key).resume()
        self._reindex(key)

    def release(self, limit: Limit) -> None:
        """Release a slot."""
        self._key(limit.key).release()
        self._reindex(limit.key)

    def missed(self, parked_list: ParkedList) -> None:
        """Record that a ready task cannot use the free slot that it was counted for."""
        if parked_list.key in self._keys:
            self._key(parked_list.key).replace_missed_return(parked_list.queue_handler, parked_list.limit)
            self._reindex(parked_list.key)

    def park(self, parked_list: ParkedList, key: Key, code: str, weight: int, *, turns: bool, limit: Limit) -> None:
        """Park a task with this limit until it may start. With ``turns``, partitions take turns at the slots."""
        counters = self._key(parked_list.key).park(parked_list.queue_handler, limit, band_of(key))
        waiting = self._parked_tasks.setdefault(parked_list, ParkedTasks())
        waiting.add(key, counters.next_fairness_tag(waiting.last(code), weight) if turns else 0, code)
        self._reindex(parked_list.key)

    def unpark(self, parked_list: ParkedList, seq: int) -> None:
        """Remove a parked task that returns to its ready list or has finished."""
        waiting = self._parked_tasks[parked_list]
        tag = waiting.remove(seq)
        self._key(parked_list.key).unpark(parked_list.queue_handler, parked_list.limit, tag)
        if not waiting:
            del self._parked_tasks[parked_list]
            self._clear_returns_due(parked_list)
            self._set_token_timer(parked_list, None)
        self._reindex(parked_list.key)

    def reorder(self, parked_list: ParkedList, key: Key, code: str) -> None:
        """Give a parked task its new key, and reset its turn."""
        self._parked_tasks[parked_list].remove(key[SEQ])
        self._parked_tasks[parked_list].add(key, 0, code)

    def open(self, queue: str, maximum: int) -> int:
        """Credit newly available tokens to at most ``maximum`` lists of this queue, and return the number of lists."""
        timers = self._token_timers.get(queue, ())
        parked_lists = [
            parked_list for _, parked_list in takewhile(lambda entry: entry[0] <= self.now, islice(timers, maximum))
        ]
        for parked_list in parked_lists:
            self._key(parked_list.key).update_returns_due(parked_list.queue_handler, parked_list.limit)
            self._reindex(parked_list.key)
        return len(parked_lists)

    def opens_at(self, queue: str) -> int | None:
        """Return when the next token becomes available for a parked task of this queue."""
        return self._token_timers[queue][0][0] if self._token_timers.get(queue) else None

    def lists_with_returns_due(self, queue: str) -> list[ParkedList]:
        """Return the lists in which a return is due, ordered by terms, key, n and handler."""
        return list(self._with_returns_due.get(queue, ()))

    def next_to_return(self, parked_list: ParkedList) -> Key | None:
        """Return the next task to unpark from this list, or None if no return is due."""
        if parked_list.key not in self._keys or not self._key(parked_list.key).count_returns_due(
            parked_list.queue_handler, parked_list.limit
        ):
            self._clear_returns_due(parked_list)
            return None
        return self._parked_tasks[parked_list].first()

    def grant(self, parked_list: ParkedList, limit: Limit, key: Key) -> bool:
        """Return whether the cost of a list's next task, which has this limit and sort key, fits the budget."""
        if self._key(limit.key).grant(parked_list.queue_handler, limit, band_of(key)):
            return True
        self._clear_returns_due(parked_list)
        self._reindex(limit.key)
        return False

    def returned(self, parked_list: ParkedList, limit: Limit, can_start: bool) -> None:
        """Record that an unparked task with this limit is back in its ready list."""
        if parked_list.key in self._keys:
            self._key(parked_list.key).record_return(parked_list.queue_handler, limit, can_start)
            if limit.budget is not None:
                self._reindex(limit.key)

    def _clear_returns_due(self, parked_list: ParkedList) -> None:
        if parked_list.queue in self._with_returns_due:
            self._with_returns_due[parked_list.queue].pop(parked_list, None)

    def _set_token_timer(self, parked_list: ParkedList, at: int | None) -> None:
        """Set or clear the time of this list's next token."""
        previous_time = self._next_token_at.pop(parked_list, None)
        if previous_time is not None:
            self._token_timers[parked_list.queue].remove((previous_time, parked_list))
        if at is not None:
            self._next_token_at[parked_list] = at
            self._token_timers.setdefault(parked_list.queue, SortedList()).add((at, parked_list))

    def _reindex(self, key: str) -> None:
        """Update the indexes after a change to a key, and delete the key if it is unused."""
        key_state = self._key(key)
        for ((queue, spec), limit), counters in key_state.parked_lists.items():
            parked_list = ParkedList.of(limit, queue, spec)
            if counters.returns_due:
                self._with_returns_due.setdefault(queue, SortedDict())[parked_list] = None
            self._set_token_timer(parked_list, key_state.opens_at((queue, spec), limit))
        if key_state.kept_until > self.now and not (key_state.running or key_state.parked_lists):
            self._idle_keys[key_state.kept_until, key] = None
        if key_state.is_unused():
            del self._keys[key]

    def forget(self) -> None:
        """Delete the keys that were kept only for their rate state and whose tokens are all replenished."""
        while self._idle_keys and (first := self._idle_keys.peekitem(0)[0])[0] <= self.now:
            del self._idle_keys[first]
            if first[1] in self._keys:
                self._reindex(first[1])

    def infos(self, keys: Iterable[str]) -> list[LimitInfo]:
        """Return information about these keys, or all keys, in order."""
        self.forget()
        return [info_of(key, self._key(key)) for key in sorted(set(keys) or self._keys) if key in self._keys]

    def busy_keys(self, after: str) -> Iterator[str]:
        """Yield the keys behind ``after`` that have running or parked tasks or a pause, in order."""
        for key in self._keys.irange(after, inclusive=(False, False)):
            key_state = self._keys[key]
            if key_state.running or key_state.parked_lists or key_state.paused_until > self.now:
                yield key

    def backlogs(self, key: str, count: int) -> Iterator[tuple[str, int, list[int], bool]]:
        """Yield each parked list's queue and length, the seqs of its next tasks, and whether it may return one."""
        key_state = self._key(key)
        for (queue_handler, limit), counters in key_state.parked_lists.items():
            parked_list = ParkedList.of(limit, *queue_handler)
            is_due = counters.returns_due > 0 or self._next_token_at.get(parked_list, self.now + 1) <= self.now
            is_open = is_due and key_state.paused_until <= self.now
            yield parked_list.queue, counters.parked, self._parked_tasks[parked_list].next_seqs(count), is_open


def info_of(key: str, key_state: LimitedKey[QueueHandler]) -> LimitInfo:
    """Return the information about one key."""
    now = key_state.now
    return LimitInfo(
        key=key,
        running=key_state.running,
        parked=sum(parked_list.parked for parked_list in key_state.parked_lists.values()),
        booked_until=key_state.booked_until if key_state.booked_until > now else None,
        windows=tuple(sorted(window for window in key_state.windows if window.end > now)),
        paused_until=key_state.paused_until if key_state.paused_until > now else None,
        spent=key_state.spending.spent(key_state.spending.period, now),
    )
