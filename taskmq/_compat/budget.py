"""The reservations with which version 1.1 shared a budget (limits.py).

Each parked list reserves the cost of its next task, and a task fits only if it leaves room for the reservations ahead
of it.
"""

from __future__ import annotations

import msgspec

from taskmq.policy.budget import IN_THE_PAST, Spending, charge_lifetime
from taskmq.queue import Budget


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


class ReservedSpending(Spending):
    """The recent charges and the reservations of one key."""

    reservations: list[Reservation] = msgspec.field(default_factory=list)

    def prune(self, now: int) -> None:
        """Drop the charges that no longer count and the reservations that have expired."""
        super().prune(now)
        self.reservations = [reservation for reservation in self.reservations if reservation.expires_at > now]

    @property
    def kept_until(self) -> int:
        """The time from which nothing here matters."""
        return max([super().kept_until, *(reservation.expires_at for reservation in self.reservations)])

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
