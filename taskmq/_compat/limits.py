"""The rule for limit keys that versions up to 1.1 followed, for stores without the capability ``fairness``.

* A task whose key is full is *parked* in a list for its handler and limit. It gets a fixed *fairness tag*: its
  partition's last tag plus one turn, or the list's join counter.
* Each freed slot and each new token makes one *return* due in each list. The next claim on the list's queue moves that
  many tasks back to their ready lists, where they compete with all other tasks.
* A list with a budget reserves the cost of its next task (budget.py), and returns all tasks that fit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic, TypeVar

from taskmq._compat.budget import Demand, ReservedSpending
from taskmq.policy import key_rate
from taskmq.policy.limits import MAX_PARKED, UNTIL_RESUMED, list_limit
from taskmq.policy.partition_fairness import TURN_LENGTH
from taskmq.policy.window import Window
from taskmq.queue import Limit, Rate

HandlerT = TypeVar("HandlerT")
"""The type with which a store identifies a handler of a queue."""


class ParkedCounters:
    """The counters of the parked tasks for one key, handler and limit.

    * ``parked``: The number of tasks in the list.
    * ``returns_due``: How many of them are due to return to the ready list.
    * ``virtual_time``: The largest fairness tag that has left the list.
    * ``join_counter``: The last fairness tag given to a partition that had no task in the list.
    * ``tokens_counted_at``: For a limit with a rate, the time up to which new tokens have been added to
      ``returns_due``.
    """

    __slots__ = ("join_counter", "parked", "returns_due", "tokens_counted_at", "virtual_time")

    def __init__(
        self,
        parked: int = 0,
        returns_due: int = 0,
        virtual_time: int = 0,
        join_counter: int = 0,
        tokens_counted_at: int = 0,
    ) -> None:
        self.parked = parked
        self.returns_due = returns_due
        self.virtual_time = virtual_time
        self.join_counter = join_counter
        self.tokens_counted_at = tokens_counted_at

    def next_fairness_tag(self, last_tag: int | None, weight: int) -> int:
        """Return the tag for a newly parked task. ``last_tag`` is its partition's largest in this list, if any."""
        if last_tag is not None:
            return last_tag + round(TURN_LENGTH / weight)
        self.join_counter = max(self.join_counter + 1, self.virtual_time)
        return self.join_counter


class LimitedKey(Generic[HandlerT]):
    """The state of one limit key: its claimed tasks, its rate bookings, and its parked lists by (handler, limit).

    Each start under a rate *books* one token interval, and ``booked_until`` is the end of the last one (key_rate.py).
    ``windows`` holds the recent starts of its
    sliding-window rates, and ``now`` is the caller's current time. ``paused_until`` is 0 unless the key is paused, or
    its lists have not been resumed since the pause ended.

    A ``priority`` argument is that of the task, or 0 in an aging queue. Only budgets use it.
    """

    __slots__ = ("booked_until", "now", "parked_lists", "paused_until", "running", "spending", "windows")

    def __init__(self, running: int = 0, booked_until: int = 0, now: int = 0) -> None:
        self.running = running
        self.booked_until = booked_until
        self.windows: list[Window] = []
        self.now = now
        self.paused_until = 0
        self.spending = ReservedSpending()
        self.parked_lists: dict[tuple[HandlerT, Limit], ParkedCounters] = {}

    def free(self, limit: Limit) -> int:
        """Return how many tasks with this limit may start, whatever their costs. The result may be negative."""
        return 0 if self.paused_until > self.now else self._free_unless_paused(limit)

    def _free_unless_paused(self, limit: Limit) -> int:
        rate = limit.pace
        if rate is None:
            return MAX_PARKED if limit.n is None else limit.n - self.running
        if self._yields_until(limit) > self.now:
            return 0
        tokens = key_rate.tokens(rate, self.booked_until, self.now, self.windows)
        return tokens if limit.n is None else min(tokens, limit.n - self.running)

    def _yields_until(self, limit: Limit) -> int:
        """Return until when tasks with this limit leave the key's tokens to a list that has waited longer.

        Of two rates with the same period, the one with the lower count needs more unbooked time for a token. It would
        never get one while the other has a backlog.
        """
        rate = limit.pace
        if rate is None or limit.budget is not None:
            return 0
        waiting_rates = [
            (other_limit.pace, counters.tokens_counted_at)
            for (_, other_limit), counters in self.parked_lists.items()
            if other_limit.pace is not None and not other_limit.budget
        ]
        waiting_since = min((since for other_rate, since in waiting_rates if other_rate == rate), default=self.now)
        yield_until = (
            key_rate.room_at(other_rate, self.booked_until, 1)
            for other_rate, since in waiting_rates
            if other_rate.per_us == rate.per_us and other_rate.count < rate.count and since < waiting_since
        )
        return max(yield_until, default=0)

    def _budget_demand(self, handler: HandlerT | None, limit: Limit, priority: int = 0) -> Demand | None:
        """Return a task's demand on the budget, or None if its limit has no budget."""
        budget = limit._budget
        if budget is None:
            return None
        self.spending.prune(self.now)
        rate = limit.pace
        rate_terms = None if rate is None else (rate.count, rate.per_us, rate.burst)
        owner = str((handler, limit.n, rate_terms, budget.amount, budget.period_us))
        return Demand(owner, budget, limit.cost or 0, priority)

    def admits(self, handler: HandlerT, limit: Limit, priority: int) -> bool:
        """Return whether a task may start now."""
        demand = self._budget_demand(handler, limit, priority)
        return self.free(limit) > 0 and (demand is None or self.spending.fits(demand, self.now))

    def block(self, handler: HandlerT, limit: Limit, priority: int) -> None:
        """Record that a claim has found a ready task that may not start."""
        if demand := self._budget_demand(handler, limit, priority):
            self.spending.block(demand, self.now)

    @property
    def kept_until(self) -> int:
        """Return the time from which its past starts and its pause no longer matter."""
        return max(
            self.booked_until, self.paused_until, self.spending.kept_until, *(window.end for window in self.windows)
        )

    def is_unused(self) -> bool:
        """Return whether the key has no state left and can be deleted."""
        return not self.running and not self.parked_lists and self.kept_until <= self.now

    def start(self, limit: Limit, handler: HandlerT | None = None, priority: int = 0) -> None:
        """Take a slot, a token if the limit has a rate, and the task's cost if it has a budget."""
        self.running += 1
        if limit.pace is not None:
            self.booked_until = key_rate.book(limit.pace, self.booked_until, self.now)
            if limit.pace.is_window:
                # parked lists still count from earlier times
                needed = [window for window in self.windows if self.parked_lists or window.end > self.now]
                self.windows = key_rate.count_start(limit.pace, needed, self.now)
        if demand := self._budget_demand(handler, limit, priority):
            self.spending.start(demand, self.now)

    def correct_cost(self, limit: Limit, cost: int | None, claimed_at: int, started_ago: int | None) -> None:
        """Replace the charge of a finished attempt, before its slot is released. A cost of None keeps the estimate."""
        if demand := self._budget_demand(None, limit):
            started_at = claimed_at if started_ago is None else max(claimed_at, self.now - started_ago)
            actual_cost = demand.cost if cost is None else cost
            self.spending.correct(demand.budget, demand.cost, actual_cost, claimed_at, started_at, self.now)

    def release(self) -> None:
        """Free a slot. A return becomes due in every parked list that can use the slot."""
        self.running -= 1
        for handler, limit in self.parked_lists:
            self._add_return_due(handler, limit)

    def replace_missed_return(self, handler: HandlerT, limit: Limit) -> None:
        """Make another return due in this list, because the task that could have used a free slot cannot start."""
        if demand := self._budget_demand(handler, limit):
            self.spending.cancel(demand.owner)
        self._add_return_due(handler, list_limit(limit))

    def _add_return_due(self, handler: HandlerT, limit: Limit) -> None:
        """Make one more return due if a slot is free. In a list with a budget, make the maximum due once it opens."""
        parked_list = self.parked_lists.get((handler, limit))
        if parked_list is None:
            return
        if limit.budget is not None:
            if (opens_at := self.opens_at(handler, limit)) is not None and opens_at <= self.now:
                parked_list.returns_due = _max_starts(limit)
        # Also during a pause, so that a claim on the list's queue finds the pause and waits for its end.
        elif parked_list.returns_due < _max_starts(limit) and self._free_unless_paused(limit) > 0:
            parked_list.returns_due += 1

    def pause(self, until: int) -> None:
        """Let no task start before this time, unless the key is already paused for longer."""
        if until > self.now:
            self.paused_until = max(self.paused_until, until)

    def resume(self) -> None:
        """End the pause."""
        if self.paused_until:
            self.paused_until = 0
            for (handler, limit), parked_list in self.parked_lists.items():
                if limit.budget is None:
                    parked_list.returns_due = _max_starts(limit)
                self._add_return_due(handler, limit)

    def opens_at(self, handler: HandlerT, limit: Limit) -> int | None:
        """Return when this list may next return a task, or None if it waits for an event and not for a time."""
        if self.paused_until:
            return None if self.paused_until == UNTIL_RESUMED else self.paused_until
        if limit.n is not None and self.running >= limit.n:
            return None
        rate = limit.pace
        if demand := self._budget_demand(handler, limit):
            token_at = None if rate is None else key_rate.opens_at(rate, self.booked_until, self.now, self.windows)
            return max(token_at or 0, self.spending.opens_at(demand.owner, demand.budget))
        if rate is None:
            return None
        token_at = key_rate.next_token_at(
            rate, self.booked_until, self.parked_lists[handler, limit].tokens_counted_at, self.windows
        )
        return None if token_at is None else max(token_at, self._yields_until(limit))

    def update_returns_due(self, handler: HandlerT, limit: Limit) -> None:
        """Add the returns that have become possible since this list was last checked: one for each new token."""
        if self.paused_until <= self.now:
            self.resume()
        parked_list = self.parked_lists.get((handler, limit))
        if limit.budget is not None:
            self._add_return_due(handler, limit)
        elif parked_list is not None and limit.pace is not None:
            new_tokens = tokens_gained(
                limit.pace, self.booked_until, parked_list.tokens_counted_at, self.now, self.windows
            )
            parked_list.returns_due = min(_max_starts(limit), parked_list.returns_due + new_tokens)
            parked_list.tokens_counted_at = self.now

    def park(self, handler: HandlerT, limit: Limit, priority: int = 0) -> ParkedCounters:
        """Count a newly parked task and return its list."""
        if self.paused_until <= self.now and not self.parked_lists:
            self.paused_until = 0  # no list has waited for this pause
        if demand := self._budget_demand(handler, limit, priority):
            self.spending.reserve(demand, self.now).is_stale = True
        parked_list = self.parked_lists.setdefault(
            (handler, list_limit(limit)), ParkedCounters(tokens_counted_at=self.now)
        )
        parked_list.parked += 1
        return parked_list

    def unpark(self, handler: HandlerT, limit: Limit, fairness_tag: int) -> None:
        """Remove a parked task from the counters, because it has returned or finished."""
        limit = list_limit(limit)
        parked_list = self.parked_lists[handler, limit]
        parked_list.parked -= 1
        parked_list.virtual_time = max(parked_list.virtual_time, fairness_tag)
        if not parked_list.parked:
            del self.parked_lists[handler, limit]
        demand = self._budget_demand(handler, limit)
        if demand and (reservation := self.spending.reservation(demand.owner)) and not reservation.granted:
            reservation.is_stale = True
            if not parked_list.parked:
                self.spending.cancel(demand.owner)

    def count_returns_due(self, handler: HandlerT, limit: Limit) -> int:
        """Return how many of this list's tasks should return to their queue now, if their costs fit."""
        parked_list = self.parked_lists.get((handler, limit))
        if parked_list is None:
            return 0
        parked_list.returns_due = max(0, min(parked_list.returns_due, self.free(limit)))
        return min(parked_list.returns_due, parked_list.parked)

    def grant(self, handler: HandlerT, limit: Limit, priority: int) -> bool:
        """Return whether the cost of a list's next task fits. If not, no more returns are due in the list."""
        demand = self._budget_demand(handler, limit, priority)
        if demand is None or self.spending.grant(demand, self.now):
            return True
        self.parked_lists[handler, list_limit(limit)].returns_due = 0
        return False

    def record_return(self, handler: HandlerT, limit: Limit, can_start: bool = True) -> None:
        """Record that a parked task is back in its ready list. If the task cannot start, the return stays due."""
        if not can_start:
            if demand := self._budget_demand(handler, limit):
                self.spending.revoke(demand)
        elif (parked_list := self.parked_lists.get((handler, list_limit(limit)))) is not None:
            parked_list.returns_due -= 1


def _max_starts(limit: Limit) -> int:
    """Return the maximum number of tasks with this limit that can start together, as far as it is known."""
    if limit.n is not None:
        return limit.n
    return MAX_PARKED if limit.pace is None else key_rate.burst(limit.pace)


def tokens_gained(rate: Rate, booked_until: int, counted_at: int, now: int, windows: Sequence[Window] = ()) -> int:
    """Return how many tokens have come since ``counted_at``."""
    return max(0, key_rate.tokens(rate, booked_until, now, windows)) - max(
        0, key_rate.tokens(rate, booked_until, counted_at, windows)
    )


def _add_aliases(cls: type, /, **current_names: str) -> None:
    """Make each keyword another name for the method, property or slot that its value names."""
    for old_name, current_name in current_names.items():
        setattr(cls, old_name, vars(cls)[current_name])


# The names of 0.1.0.
_add_aliases(
    ParkedCounters,
    owed="returns_due",
    v="virtual_time",
    j="join_counter",
    seen="tokens_counted_at",
    tag="next_fairness_tag",
)
_add_aliases(
    LimitedKey,
    booked="booked_until",
    correct="correct_cost",
    empty="is_unused",
    lines="parked_lists",
    missed="replace_missed_return",
    open="update_returns_due",
    owed="count_returns_due",
    returned="record_return",
)
