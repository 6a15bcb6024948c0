"""An application's quotas, where its tasks are published and claimed. Essay: counted behind a lock, kept by nobody.

An application has tasks in many queues of several environments, and servers that know nothing of one another. So its
quotas are rows, and whoever adds to what one bounds locks its row before anything else: publishes those of submits,
claims those of starts. What is counted then is all there is, for those who add come one after another. Who takes away
needs no lock: seen late, it leaves less room than there is.

Nothing but the rates' bookings is written. How many tasks wait and run is counted anyway, queue by queue, and their sum
is right whatever ends a task, and however old the tasks are when a quota is set.

A store looks at quotas only where it was told to (``Serving.heed``).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from taskmq.plural import counted
from taskmq.policy import pace
from taskmq.policy.allowance import STARTS, SUBMITS, Allowance
from taskmq.transport.serving import QuotaReached
from taskmq.transport.sql.codes import COUNT_QUEUED, COUNT_RUNNING
from taskmq.transport.sql.rows import QuotaRow
from taskmq.transport.sql.session import Session
from taskmq.transport.sql.statements.quotas import allowance_of


class Quota:
    """What an application may submit, or start, in this transaction, which has locked its rows."""

    def __init__(self, session: Session, rows: Sequence[QuotaRow], kinds: Sequence[int]) -> None:
        self._session = session
        self._rows = rows
        self._kinds = kinds
        self._allowance = allowance_of(rows)
        self._counted = self._allowance.most is None

    def free(self, now: int) -> int:
        """How many more may come; 0 or less: none."""
        if not self._counted:
            self._allowance.current = self._session.count_tasks(self._rows[0].application_id, self._kinds)
            self._counted = True
        return self._allowance.free(now)

    def opens_at(self, now: int) -> int | None:
        """When the rate lets in the next one; None: now."""
        return self._allowance.opens_at(now)

    def take(self, count: int, now: int) -> None:
        """So many are submitted, or started."""
        self._allowance.take(count, now)
        for row in self._rows:
            if row.per_us is not None:
                self._session.book_quota(row, self._allowance.booked)

    def submit(self, count: int, now: int) -> None:
        """The same, where they fit; raises QuotaReached."""
        if count:
            if count > self.free(now):
                raise _refusal(self._allowance, count, now)
            self.take(count, now)


def of_submits(session: Session, heeded: Collection[str]) -> Quota | None:
    """Those for publishes, locked; None: there are none."""
    return _locked(session, heeded, SUBMITS, COUNT_QUEUED)


def of_starts(session: Session, heeded: Collection[str]) -> Quota | None:
    """Those for claims, locked; None: there are none."""
    return _locked(session, heeded, STARTS, (COUNT_RUNNING,))


def _locked(session: Session, heeded: Collection[str], names: Sequence[str], kinds: Sequence[int]) -> Quota | None:
    wanted = [name for name in names if name in heeded]
    rows = session.lock_quotas(wanted) if wanted else ()
    return Quota(session, rows, kinds) if rows else None


def _refusal(allowance: Allowance, count: int, now: int) -> QuotaReached:
    most, rate = allowance.most, allowance.rate
    if most is not None and allowance.current + count > most:
        told = f"the application has {counted(allowance.current, 'task')} waiting and may have {most:,}"
        return QuotaReached(f"{told}: no room for {count:,} more", "max_queued", most, count, current=allowance.current)
    assert rate is not None
    burst, wait = pace.burst(rate), pace.room_at(rate, allowance.booked, count) - now
    return QuotaReached(f"the application may submit {rate}, and has done so", "submit_rate", burst, count, wait=wait)
