"""The state of limit keys in one transaction, loaded on demand and written once. Rules: policy/limits.py.

A key's row in ``taskmq_limits`` is its lock, which serializes claims from different queues that share the key. Rate
state is in ``taskmq_rates``, which is accessed only for keys that have a rate, a budget or a pause. Those rows also
hold the timers of parked lists, and the time at which maintenance deletes an idle key. A pause is a row in
``taskmq_parked`` that belongs to no handler, so that it is read with every key at no cost.

A *parked list* has the tasks of one handler that wait for one limit. In its row, ``n`` is the concurrency limit, or a
negative number that refers to the row in ``taskmq_rates`` with the limit's *terms* (its encoded rate and budget). A
parked task's *tag* orders the turns of partitions in its list, and its *lane* is the ready list to which it returns.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from taskmq.policy.limits import LimitedKey, ParkedCounters, list_limit
from taskmq.policy.order import Key, band_of
from taskmq.queue import Limit, Rate
from taskmq.transport.limit_encoding import short_terms, terms, with_terms
from taskmq.transport.sql.operations import budgets
from taskmq.transport.sql.rows import ParkedLane, ParkedList, ParkedRow, RateRow, TaskRow
from taskmq.transport.sql.session import Session

PAUSE_HANDLER = 0
"""The ``handler_id`` of a key's pause, whose end is in ``v``. It has ``owed`` set, so that an index finds it."""
TIMER_TERMS = terms(Limit("timer", rate=Rate(count=1, per=0.001, burst=1)))
"""The terms in the timer row of a list whose limit has none. Older workers parse them but find no such list."""


class LimitState:
    """The keys that this transaction has touched."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._keys: dict[str, LimitedKey[int]] = {}
        self._limits_by_number: dict[str, dict[int, Limit]] = {}
        """For each key with a rate, the limits of its parked lists by their negative list numbers."""
        self._changed_keys: set[str] = set()
        self._last_tags: dict[ParkedLane, int | None] = {}
        """The largest tag of each partition in a parked list."""
        self._stored_lists: set[ParkedList] = set()
        """The parked lists whose last tags may be missing from ``_last_tags``."""
        self._unparked_lanes: set[int] = set()
        self._opens_at: dict[str, dict[ParkedList, int | None]] = {}
        """For each key, when its parked lists get their next tokens, as stored."""
        self._unwritten_tags: list[tuple[int, int]] = []
        """The (seq, tag) of newly parked tasks that are not written yet."""
        self._keys_with_spending: set[str] = set()
        """The keys whose spending is loaded."""
        self._visible_costs: set[int] = set()
        """The newly parked tasks whose costs are still in ``limit_n`` (budgets.py)."""

    def load(self, limits: Iterable[Limit | None]) -> None:
        """Load the keys of these limits, unless they are already loaded."""
        present_limits = [limit for limit in limits if limit is not None]
        self._load(
            {limit.key for limit in present_limits},
            {limit.key for limit in present_limits if limit._has_timers},
            {limit.key for limit in present_limits if limit.budget is not None},
        )

    def _load(self, limit_keys: set[str], rated: set[str], budgeted: Iterable[str] = ()) -> None:
        """Load the ``limit_keys`` keys. ``rated`` are known to have a rate or a budget, and ``budgeted`` a budget."""
        budgeted = set(budgeted)
        keys = sorted(limit_keys - self._keys.keys())
        running, parked_lists = self._session.load_limits(keys) if keys else ({}, [])
        for key in keys:
            self._keys[key] = LimitedKey(running.get(key, 0), now=self._session.now())
        with_timers = {row.limit_key for row in parked_lists if row.n < 0 or row.handler_id == PAUSE_HANDLER}
        rated = (rated | with_timers) - self._limits_by_number.keys()
        rates = self._load_rates(sorted(rated)) if rated else {}
        for row in parked_lists:
            if row.handler_id == PAUSE_HANDLER:
                self._keys[row.limit_key].paused_until = row.v
        for row in [row for row in parked_lists if row.handler_id != PAUSE_HANDLER]:
            rate = rates.get((row.limit_key, row.n))
            limit = Limit(row.limit_key, row.n) if rate is None else self._limits_by_number[row.limit_key][row.n]
            parked_list = ParkedCounters(row.parked, row.owed, row.v, row.j, 0 if rate is None else rate.moment)
            self._keys[row.limit_key].parked_lists[row.handler_id, limit] = parked_list
            self._stored_lists.add((row.handler_id, limit))
            if rate is not None:
                self._opens_at.setdefault(row.limit_key, {})[row.handler_id, limit] = rate.opens_at
            elif paused_until := self._keys[row.limit_key].paused_until:
                self._opens_at.setdefault(row.limit_key, {})[row.handler_id, limit] = paused_until
            if limit.budget is not None:
                budgeted.add(row.limit_key)
        if missing := sorted(budgeted - self._keys_with_spending):
            self._keys_with_spending.update(missing)
            for key, spending in budgets.load(self._session, missing).items():
                self._keys[key].spending = spending

    def _load_rates(self, keys: list[str]) -> dict[tuple[str, int], RateRow]:
        self._limits_by_number.update({key: {} for key in keys})
        rows = self._session.load_rates(keys)
        for row in rows:
            if row.terms is None:
                self._keys[row.limit_key].booked_until = row.booked
            elif row.n > 0:
                self._keys[row.limit_key].windows.append(row.window())
            else:
                self._limits_by_number[row.limit_key][row.n] = with_terms(row.limit_key, row.terms)
        return {(row.limit_key, row.n): row for row in rows if row.n < 0}

    def peek(self, limit: Limit) -> LimitedKey[int]:
        """Return the state of a limit's key for reading."""
        # A key may be loaded without the spending or the rate state that this limit needs.
        if limit.budget:
            is_loaded = limit.key in self._keys_with_spending
        else:
            is_loaded = limit.key in (self._keys if limit.rate is None else self._limits_by_number)
        if not is_loaded:
            self.load([limit])
        return self._keys[limit.key]

    def change(self, limit: Limit) -> LimitedKey[int]:
        """Return the state of a limit's key and mark it as changed."""
        self._changed_keys.add(limit.key)
        return self.peek(limit)

    def pause(self, key: str, until: int) -> None:
        """Pause a key."""
        self._load({key}, {key})
        self._changed_keys.add(key)
        self._keys[key].pause(until)

    def drop_past_pauses(self, keys: Sequence[str]) -> None:
        """End the pauses of those of these keys that have no parked tasks, if the pauses are over."""
        self._load(set(keys), set())
        for key in keys:
            key_state = self._keys[key]
            if 0 < key_state.paused_until <= key_state.now and not key_state.parked_lists:
                self._changed_keys.add(key)
                key_state.resume()

    def open(self, queue_id: int, handlers: Mapping[int, tuple[str, str]], maximum: int) -> int:
        """Credit newly available tokens to at most ``maximum`` parked lists of this queue. Return the list count.

        ``handlers`` has the names and versions of the queue's handlers, by id.
        """
        self.flush()
        now = self._session.now()
        self.load(limit for _, limit in self._session.parked_lists_with_tokens(queue_id, now, maximum))
        due = {
            (handler_id, limit): (opens_at, terms(limit), limit.key, handlers[handler_id])
            for lists in self._opens_at.values()
            for (handler_id, limit), opens_at in lists.items()
            if handler_id in handlers and opens_at is not None and opens_at <= now
        }
        opening = sorted(due, key=due.__getitem__)[:maximum]
        for handler_id, limit in opening:
            self.change(limit).update_returns_due(handler_id, limit)
        return len(opening)

    def returns_due_by_list(self, queue_id: int, handlers: Mapping[int, tuple[str, str]]) -> dict[ParkedList, int]:
        """Return the maximum number of returns due in each list of the queue, by terms, key, n and handler."""
        rows = self._session.parked_lists_with_returns_due(queue_id)
        self._load({key for _, key, _ in rows}, {key for _, key, n in rows if n < 0})
        returns_due = [
            ((handler_id, limit), min(counters.returns_due, counters.parked))
            for key in self._keys.values()
            for (handler_id, limit), counters in key.parked_lists.items()
            if counters.returns_due > 0 and handler_id in handlers
        ]

        def order(entry: tuple[ParkedList, int]) -> tuple[str, str, int, tuple[str, str]]:
            (handler_id, limit), _ = entry
            return terms(limit), limit.key, limit.n or 0, handlers[handler_id]

        return dict(sorted(returns_due, key=order))

    def load_turns(self, lanes: Iterable[ParkedLane]) -> None:
        """Load the last tags of these partitions in one round trip, before their tasks are parked."""
        lanes = [(lane, handler_id, list_limit(limit)) for lane, handler_id, limit in lanes]
        # ``parked_lane[1:]`` is the parked list: (handler_id, limit).
        missing = list(
            {
                parked_lane: None
                for parked_lane in lanes
                if parked_lane not in self._last_tags and parked_lane[1:] in self._stored_lists
            }
        )
        if missing:
            self._last_tags.update(zip(missing, self._session.last_turns(missing), strict=True))

    def park(self, limit: Limit, key: Key, lane: int, weight: int | None, *, new_lane: bool = False) -> None:
        """Park a task. ``weight`` is its partition's weight, or None in an aging queue, which has no turns."""
        _, _, seq, handler_id = key
        parked_list = self.change(limit).park(handler_id, limit, band_of(key))
        if limit.cost:
            self._visible_costs.add(seq)
        tag = 0
        if weight is not None:
            parked_lane = (lane, handler_id, list_limit(limit))
            if not new_lane or lane in self._unparked_lanes:
                self.load_turns([parked_lane])
            tag = self._last_tags[parked_lane] = parked_list.next_fairness_tag(self._last_tags.get(parked_lane), weight)
        self._unwritten_tags.append((seq, tag))

    def unpark(self, limit: Limit, task: TaskRow) -> None:
        """Remove a task from the parked tasks."""
        if limit.cost:
            self._visible_costs.discard(task.seq)
            budgets.restore_cost(self._session, task.seq, limit.cost)
            limit = list_limit(limit)
        self._last_tags.pop((task.lane, task.handler_id, limit), None)
        self._stored_lists.add((task.handler_id, limit))
        self._unparked_lanes.add(task.lane)
        self.change(limit).unpark(task.handler_id, limit, task.rtag or 0)

    def flush_turns(self) -> None:
        """Write the tags of newly parked tasks."""
        self._session.write_turns(self._unwritten_tags)
        self._unwritten_tags = []
        if self._visible_costs:
            budgets.hide_costs(self._session, sorted(self._visible_costs))
            self._visible_costs.clear()

    def flush(self) -> None:
        """Write the changes."""
        self.flush_turns()
        if not self._changed_keys:
            return
        running = {key: self._keys[key].running for key in sorted(self._changed_keys)}
        parked_lists, rates = [], []
        for key in running:
            key_state = self._keys[key]
            if key in self._keys_with_spending:
                key_state.spending.prune(key_state.now)
                budgets.write(self._session, key, key_state.spending)
            if key_state.paused_until:
                # n=1, parked=0, owed=1, and the end of the pause in ``v``
                parked_lists.append(ParkedRow(key, PAUSE_HANDLER, 1, 0, 1, key_state.paused_until, 0))
            numbers = self._number_lists(key)
            self._opens_at[key] = {list_id: key_state.opens_at(*list_id) for list_id in numbers}
            # parked lists need these rows to count their tokens
            if (
                numbers
                or key_state.paused_until
                or (key in self._limits_by_number and key_state.kept_until > key_state.now)
            ):
                booked = key_state.booked_until if key_state.kept_until > key_state.booked_until else None
                # Maintenance looks for idle keys among the rows with n=0, so a key with numbered lists gets n=1.
                rates.append(RateRow(key, 1 if numbers else 0, key_state.kept_until, opens_at=booked))
                rates += [RateRow.of_window(key, index, window) for index, window in enumerate(key_state.windows)]
            for (handler_id, limit), parked_list in key_state.parked_lists.items():
                if number := numbers.get((handler_id, limit)):
                    text, opens_at = short_terms(limit) or TIMER_TERMS, self._opens_at[key][handler_id, limit]
                    rates.append(RateRow(key, number, parked_list.tokens_counted_at, handler_id, text, opens_at))
                n = number if number and limit._has_timers else limit.n or 0
                parked_lists.append(
                    ParkedRow(
                        key,
                        handler_id,
                        n,
                        parked_list.parked,
                        parked_list.returns_due,
                        parked_list.virtual_time,
                        parked_list.join_counter,
                    )
                )
        self._session.write_limits(running, parked_lists)
        if rated := [key for key in running if key in self._limits_by_number]:
            self._session.write_rates(rated, rates)
        self._changed_keys.clear()

    def _number_lists(self, key: str) -> dict[tuple[int, Limit], int]:
        """Number each parked list that needs a row in taskmq_rates for its terms or its timer."""
        key_state = self._keys[key]
        parked_lists = [
            (handler_id, limit)
            for handler_id, limit in key_state.parked_lists
            if limit._has_timers or key_state.paused_until
        ]
        if parked_lists:
            self._limits_by_number[key] = {-number: limit for number, (_, limit) in enumerate(parked_lists, 1)}
        return {parked_list: -number for number, parked_list in enumerate(parked_lists, 1)}
