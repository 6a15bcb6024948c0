"""The state of limit keys in one transaction, loaded on demand and written once. Rules: policy/limits.py.

A key's row in ``taskmq_limits`` is its lock, which serializes claims from different queues that share the key. Rate
state is in ``taskmq_rates``, which is accessed only for keys that have a rate.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from taskmq.policy.limits import LimitedKey, ParkedCounters
from taskmq.policy.order import Key
from taskmq.queue import Limit
from taskmq.transport.limit_encoding import terms, with_terms
from taskmq.transport.sql.rows import ParkedLane, ParkedList, ParkedRow, RateRow, TaskRow
from taskmq.transport.sql.session import Session


class LimitState:
    """The keys that this transaction has touched."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._keys: dict[str, LimitedKey[int]] = {}
        self._rated: dict[str, dict[int, Limit]] = {}
        """For each key with a rate, the limits of its parked lists by their negative list numbers."""
        self._dirty: set[str] = set()
        self._last: dict[ParkedLane, int | None] = {}
        self._stored_lists: set[ParkedList] = set()
        """The parked lists whose last tags may be missing from ``_last``."""
        self._unparked_lanes: set[int] = set()
        self._opens_at: dict[str, dict[ParkedList, int | None]] = {}
        """For each key, when its parked lists get their next tokens, as stored."""
        self._turns: list[tuple[int, int]] = []

    def load(self, limits: Iterable[Limit | None]) -> None:
        """Load the keys of these limits, unless they are already loaded."""
        present_limits = [limit for limit in limits if limit is not None]
        self._load(
            {limit.key for limit in present_limits}, {limit.key for limit in present_limits if limit.rate is not None}
        )

    def _load(self, limit_keys: set[str], rated: set[str]) -> None:
        """Load the ``limit_keys`` keys. ``rated`` are those known to have a rate."""
        keys = sorted(limit_keys - self._keys.keys())
        running, parked_lists = self._session.load_limits(keys) if keys else ({}, [])
        for key in keys:
            self._keys[key] = LimitedKey(running.get(key, 0), now=self._session.now())
        rated = (rated | {row.limit_key for row in parked_lists if row.n < 0}) - self._rated.keys()
        rates = self._load_rates(sorted(rated)) if rated else {}
        for row in parked_lists:
            rate = rates.get((row.limit_key, row.n))
            limit = Limit(row.limit_key, row.n) if rate is None else self._rated[row.limit_key][row.n]
            parked_list = ParkedCounters(row.parked, row.owed, row.v, row.j, 0 if rate is None else rate.moment)
            self._keys[row.limit_key].parked_lists[row.handler_id, limit] = parked_list
            self._stored_lists.add((row.handler_id, limit))
            if rate is not None:
                self._opens_at.setdefault(row.limit_key, {})[row.handler_id, limit] = rate.opens_at

    def _load_rates(self, keys: list[str]) -> dict[tuple[str, int], RateRow]:
        self._rated.update({key: {} for key in keys})
        rows = self._session.load_rates(keys)
        for row in rows:
            if row.terms is None:
                self._keys[row.limit_key].booked = row.booked
            elif row.n > 0:
                self._keys[row.limit_key].windows.append(row.window())
            else:
                self._rated[row.limit_key][row.n] = with_terms(row.limit_key, row.terms)
        return {(row.limit_key, row.n): row for row in rows if row.n < 0}

    def peek(self, limit: Limit) -> LimitedKey[int]:
        """Return the state of a limit's key for reading."""
        if limit.key not in (self._keys if limit.rate is None else self._rated):
            self.load([limit])
        return self._keys[limit.key]

    def change(self, limit: Limit) -> LimitedKey[int]:
        """Return the state of a limit's key and mark it as changed."""
        self._dirty.add(limit.key)
        return self.peek(limit)

    def open(self, queue_id: int, handlers: Mapping[int, tuple[str, str]], maximum: int) -> int:
        """Credit newly available tokens to at most ``maximum`` parked lists of this queue. Return the list count.

        ``handlers`` has the names and versions of the queue's handlers, by id.
        """
        self.flush()
        now = self._session.now()
        self.load(limit for _, limit in self._session.opening(queue_id, now, maximum))
        due = {
            (handler_id, limit): (opens_at, terms(limit), limit.key, handlers[handler_id])
            for lists in self._opens_at.values()
            for (handler_id, limit), opens_at in lists.items()
            if handler_id in handlers and opens_at is not None and opens_at <= now
        }
        opening = sorted(due, key=due.__getitem__)[:maximum]
        for handler_id, limit in opening:
            self.change(limit).open(handler_id, limit)
        return len(opening)

    def owing(self, queue_id: int, handlers: Mapping[int, tuple[str, str]]) -> dict[ParkedList, int]:
        """Return how many unparkings the queue's lists are owed at most, ordered by terms, key, n and handler."""
        rows = self._session.owing(queue_id)
        self._load({key for _, key, _ in rows}, {key for _, key, n in rows if n < 0})
        owed = [
            ((handler_id, limit), min(counters.owed, counters.parked))
            for key in self._keys.values()
            for (handler_id, limit), counters in key.parked_lists.items()
            if counters.owed > 0 and handler_id in handlers
        ]

        def order(entry: tuple[ParkedList, int]) -> tuple[str, str, int, tuple[str, str]]:
            (handler_id, limit), _ = entry
            return terms(limit), limit.key, limit.n or 0, handlers[handler_id]

        return dict(sorted(owed, key=order))

    def load_turns(self, lanes: Iterable[ParkedLane]) -> None:
        """Load the last tags of these partitions in one round trip, before their tasks are parked."""
        missing = list({at: None for at in lanes if at not in self._last and at[1:] in self._stored_lists})
        if missing:
            self._last.update(zip(missing, self._session.last_turns(missing), strict=True))

    def park(self, limit: Limit, key: Key, lane: int, weight: int | None, *, new_lane: bool = False) -> None:
        """Park a task. ``weight`` is its partition's weight, or None in an aging queue, which has no turns."""
        _, _, seq, handler_id = key
        parked_list = self.change(limit).park(handler_id, limit)
        tag = 0
        if weight is not None:
            at = (lane, handler_id, limit)
            if not new_lane or lane in self._unparked_lanes:
                self.load_turns([at])
            tag = self._last[at] = parked_list.tag(self._last.get(at), weight)
        self._turns.append((seq, tag))

    def unpark(self, limit: Limit, task: TaskRow) -> None:
        """Remove a task from the parked tasks."""
        self._last.pop((task.lane, task.handler_id, limit), None)
        self._stored_lists.add((task.handler_id, limit))
        self._unparked_lanes.add(task.lane)
        self.change(limit).unpark(task.handler_id, limit, task.rtag or 0)

    def flush_turns(self) -> None:
        """Write the tags of newly parked tasks."""
        self._session.write_turns(self._turns)
        self._turns = []

    def flush(self) -> None:
        """Write the changes."""
        self.flush_turns()
        if not self._dirty:
            return
        running = {key: self._keys[key].running for key in sorted(self._dirty)}
        parked_lists, rates = [], []
        for key in running:
            key_state = self._keys[key]
            numbers = self._number(key)
            self._opens_at[key] = {at: key_state.opens_at(*at) for at in numbers}
            if numbers or (
                key in self._rated and key_state.kept_until > key_state.now
            ):  # parked lists need these rows to count their tokens
                booked = key_state.booked if key_state.windows else None
                rates.append(RateRow(key, 1 if numbers else 0, key_state.kept_until, opens_at=booked))
                rates += [RateRow.of_window(key, index, window) for index, window in enumerate(key_state.windows)]
            for (handler_id, limit), parked_list in key_state.parked_lists.items():
                n = limit.n or 0
                if limit.rate is not None:
                    n = numbers[handler_id, limit]
                    opens_at = self._opens_at[key][handler_id, limit]
                    rates.append(RateRow(key, n, parked_list.seen, handler_id, terms(limit), opens_at))
                parked_lists.append(
                    ParkedRow(key, handler_id, n, parked_list.parked, parked_list.owed, parked_list.v, parked_list.j)
                )
        self._session.write_limits(running, parked_lists)
        if rated := [key for key in running if key in self._rated]:
            self._session.write_rates(rated, rates)
        self._dirty.clear()

    def _number(self, key: str) -> dict[tuple[int, Limit], int]:
        """Number each parked list whose limit has a rate, because taskmq_parked has no column for the rate."""
        parked_lists = [parked_list for parked_list in self._keys[key].parked_lists if parked_list[1].rate is not None]
        if parked_lists:
            self._rated[key] = {-number: limit for number, (_, limit) in enumerate(parked_lists, 1)}
        return {parked_list: -number for number, parked_list in enumerate(parked_lists, 1)}
