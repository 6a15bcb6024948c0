"""The budget of a limit key (model.md §8): a sliding window of costs.

A budget allows tasks with a certain total cost to start in any period. ``Spending`` holds the state of one key, and
key_line.py decides which waiting task gets the room. Times are in microseconds.

Spending
    A claim charges the task's cost. Charges are summed in slots of a hundredth of the period, and a slot counts until
    one period after its last charge. A charge may therefore count slightly too long, and never too briefly. When the
    attempt ends, ``correct`` moves the charge to the time at which the handler started, with the reported cost.

Reservations
    Only ``limits.LimitedKey``, the rule of version 1.1, uses these. Each parked list reserves the cost of its next
    task, and a task fits only if it leaves room for the reservations ahead of it. taskmq's own stores discard them.

The Redis scripts have the functions for spending in ``lua/include/budget.lua``.
"""

from __future__ import annotations

import msgspec

from taskmq.policy.window import MAX_MARGIN
from taskmq.queue import Budget

SLOTS = 100
"""The number of time slots per period in which charges are summed."""
IN_THE_PAST = 1
"""A time that has always passed."""


def charge_lifetime(period: int) -> int:
    """Return how long a charge counts. The margin allows for the time that a handler needs to make its request."""
    return period + min(period // 120, MAX_MARGIN)


class Charge(msgspec.Struct, array_like=True):
    """The sum of the costs in one slot, and the time of the last."""

    at: int
    amount: int


class Reservation(msgspec.Struct, array_like=True):
    """One parked list's place in the order of a key.

    * ``owner``: Identifies the list.
    * ``cost``, ``priority``: Those of the list's next task.
    * ``is_stale``: Whether another task may be next by now.
    * ``granted``, ``granted_cost``: The number and the total cost of the returned tasks that have not started.
    """

    owner: str
    expires_at: int
    cost: int = 0
    priority: int = 0
    is_stale: bool = False
    granted: int = 0
    granted_cost: int = 0


class Demand(msgspec.Struct, frozen=True):
    """A task's demand on a budget. ``owner`` identifies the list in which the task would be parked."""

    owner: str
    budget: Budget
    cost: int
    priority: int


class Spending(msgspec.Struct, array_like=True):
    """The recent charges and the reservations of one key. ``period`` is the longest period of the charged tasks.

    Call ``prune`` before the other methods whenever the time has changed.
    """

    period: int = 0
    charges: list[Charge] = []
    reservations: list[Reservation] = []

    def prune(self, now: int) -> None:
        """Drop the charges that no longer count and the reservations that have expired."""
        while self.charges and self.charges[0].at + charge_lifetime(self.period) <= now:
            del self.charges[0]
        if not self.charges:
            self.period = 0
        self.reservations = [reservation for reservation in self.reservations if reservation.expires_at > now]

    @property
    def kept_until(self) -> int:
        """The time from which nothing here matters."""
        charged_until = self.charges[-1].at + charge_lifetime(self.period) if self.charges else 0
        return max([charged_until, *(reservation.expires_at for reservation in self.reservations)])

    def spent(self, period: int, now: int) -> int:
        """Return the sum of the charges that count against a budget with this period."""
        cutoff = now - charge_lifetime(period)
        return sum(charge.amount for charge in self.charges if charge.at > cutoff)

    def room_at(self, budget: Budget, amount: int) -> int | None:
        """Return the time from which this amount fits, or None if it exceeds the budget."""
        if amount > budget.amount:
            return None
        # The amount fits when the newest charge that would push the total over the budget has stopped counting.
        for charge in reversed(self.charges):
            amount += charge.amount
            if amount > budget.amount:
                return charge.at + charge_lifetime(min(budget.period_us, self.period))
        return IN_THE_PAST

    def charge(self, budget: Budget, amount: int, at: int) -> None:
        """Add an amount to the charge of the time slot that contains ``at``, keeping the charges in time order."""
        if not amount:
            return
        self.period = max(self.period, budget.period_us)
        slot_width = self.period // SLOTS
        index = len(self.charges)
        while index and self.charges[index - 1].at // slot_width > at // slot_width:
            index -= 1
        if index and (charge := self.charges[index - 1]).at // slot_width == at // slot_width:
            charge.at, charge.amount = max(charge.at, at), charge.amount + amount
        else:
            self.charges.insert(index, Charge(at, amount))

    def correct(self, budget: Budget, estimate: int, cost: int, claimed_at: int, started_at: int, now: int) -> None:
        """Replace a claim's charge by the attempt's cost. The part above the estimate is charged now."""
        if claimed_at + charge_lifetime(budget.period_us) > now:
            for index, charge in enumerate(self.charges):
                # The first such charge is the slot to which the claim added the estimate.
                if charge.at >= claimed_at:
                    charge.amount -= estimate
                    if charge.amount <= 0:
                        del self.charges[index]
                    break
        if started_at + charge_lifetime(budget.period_us) > now:
            self.charge(budget, min(estimate, cost), started_at)
        self.charge(budget, max(0, cost - estimate), now)

    # ── reservations ──

    def reservation(self, owner: str) -> Reservation | None:
        """Return a list's reservation, if it has one."""
        return next((reservation for reservation in self.reservations if reservation.owner == owner), None)

    def _reservations_ahead(self, owner: str, priority: int) -> list[Reservation]:
        """Return the reservations of other lists for which a task must leave room."""
        ahead, lowest_priority = [], priority
        for reservation in self.reservations:
            if reservation.owner == owner:
                lowest_priority = priority + 1  # later reservations are ahead only with a higher priority
            elif reservation.priority >= lowest_priority:
                ahead.append(reservation)
        return ahead

    def _has_room(self, demand: Demand, own_reserved: int, now: int) -> bool:
        """Return whether a task fits alongside the spent cost, the reservations ahead of it and ``own_reserved``."""
        reserved = sum(reservation.cost for reservation in self._reservations_ahead(demand.owner, demand.priority))
        return self.spent(demand.budget.period_us, now) + reserved + own_reserved + demand.cost <= demand.budget.amount

    def fits(self, demand: Demand, now: int) -> bool:
        """Return whether a ready task may start."""
        reservation = self.reservation(demand.owner)
        if reservation is None or _may_use_reservation(demand, reservation):
            return self._has_room(demand, 0, now)
        return self._has_room(demand, reservation.cost, now)

    def start(self, demand: Demand, now: int) -> None:
        """Charge a claimed task."""
        self.charge(demand.budget, demand.cost, now)
        reservation = self.reservation(demand.owner)
        if reservation is not None and reservation.granted:
            if _may_use_reservation(demand, reservation):
                reservation.cost = 0
                self.reservations.remove(reservation)
                self.reservations.append(reservation)
            self.revoke(demand)

    def reserve(self, demand: Demand, now: int) -> Reservation:
        """Return the reservation of a task's list. If there is none, reserve the task's cost."""
        reservation = self.reservation(demand.owner)
        if reservation is None:
            reservation = Reservation(
                demand.owner, now + 2 * charge_lifetime(demand.budget.period_us), demand.cost, demand.priority
            )
            self.reservations.append(reservation)
        return reservation

    def block(self, demand: Demand, now: int) -> None:
        """Make the tasks behind a ready task wait, because a claim has found that it cannot start."""
        reservation = self.reserve(demand, now)
        if not reservation.cost or demand.priority > reservation.priority:
            reservation.cost, reservation.priority = demand.cost, demand.priority
        reservation.granted = reservation.granted_cost = 0

    def grant(self, demand: Demand, now: int) -> bool:
        """Return whether a list's next task fits with those that it has already returned, and count it if so."""
        reservation, lifetime = self.reserve(demand, now), charge_lifetime(demand.budget.period_us)
        if not reservation.granted:
            reservation.cost, reservation.priority, reservation.is_stale = demand.cost, demand.priority, False
            # Renew the reservation once the first of its two periods has passed.
            if reservation.expires_at - lifetime <= now:
                reservation.expires_at = now + 2 * lifetime
        if not self._has_room(demand, reservation.granted_cost, now):
            return False
        reservation.granted += 1
        reservation.granted_cost += demand.cost
        return True

    def revoke(self, demand: Demand) -> None:
        """Stop counting a granted task. The reservation ends with the last."""
        reservation = self.reservation(demand.owner)
        if reservation is not None:
            reservation.granted -= 1
            reservation.granted_cost = max(0, reservation.granted_cost - demand.cost)
            if reservation.granted <= 0:
                self.cancel(demand.owner)

    def cancel(self, owner: str) -> None:
        """End a list's reservation."""
        self.reservations = [reservation for reservation in self.reservations if reservation.owner != owner]

    def opens_at(self, owner: str, budget: Budget) -> int:
        """Return when a claim should next examine a parked list."""
        reservation = self.reservation(owner)
        if reservation is not None and reservation.granted:
            return reservation.expires_at
        if reservation is None or reservation.is_stale:
            return IN_THE_PAST
        ahead = self._reservations_ahead(owner, reservation.priority)
        room_at = self.room_at(budget, reservation.cost + sum(other.cost for other in ahead))
        renewal_at = reservation.expires_at - charge_lifetime(budget.period_us)
        # The earliest of: the cost fits, the reservation needs renewal, or a reservation ahead of it expires.
        return min(room_at or renewal_at, renewal_at, *(other.expires_at for other in ahead))


def _may_use_reservation(demand: Demand, reservation: Reservation) -> bool:
    """Return whether a task may use the room that its list has reserved."""
    return demand.priority > reservation.priority or (reservation.granted > 0 and demand.cost >= reservation.cost)
