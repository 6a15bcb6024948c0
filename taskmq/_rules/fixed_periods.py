"""Compute when a customer's budget resets, if it has fixed periods such as months (model.md §6).

``lua/include/fixed_periods.lua`` is a port.
"""

import calendar
from datetime import UTC, datetime, timedelta

from taskmq._model.queue import Budget

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)


def period_at(budget: Budget, now: int) -> tuple[int, int]:
    """Return the start and the end of the fixed period that contains this time. All three are in microseconds."""
    since = budget.since or EPOCH
    if budget.per != "month":
        start = now - (now - (since - EPOCH) // MICROSECOND) % budget.period_us
        return start, start + budget.period_us
    local_time = (EPOCH + now * MICROSECOND).astimezone(since.tzinfo)
    month_number = local_time.year * 12 + local_time.month - 1
    start = _start_in_month(since, month_number)
    if start > now:
        return _start_in_month(since, month_number - 1), start
    return start, _start_in_month(since, month_number + 1)


def _start_in_month(since: datetime, month_number: int) -> int:
    """Return when a period begins in this month, which is counted from January of the year 0."""
    year, month = month_number // 12, month_number % 12 + 1
    day = min(since.day, calendar.monthrange(year, month)[1])
    return (since.replace(year=year, month=month, day=day) - EPOCH) // MICROSECOND
