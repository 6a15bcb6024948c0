"""When a cron expression fires in a time zone (model.md §12).

cronsim reads the expression and walks wall times, which know no zone. What a wall time means in a zone is decided here,
as Debian's cron decides it. An expression is *fixed* when neither its minute nor its hour begins with a star: a time
that the clocks skip fires at the first minute after the gap, once for all that were skipped, and one that comes twice
fires the first time. The others are *running*: they fire whenever the clock shows a match.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from taskmq._utils.validation import short
from taskmq.errors import InvalidArgument

MAX_LENGTH = 256
ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_FIELDS = 5
_MINUTE, _DAY = timedelta(minutes=1), timedelta(hours=25)


def check_cron(expression: object) -> str:
    """The expression with its five fields; raises InvalidArgument for one that is wrong or never fires."""
    if not isinstance(expression, str):
        raise InvalidArgument(f"cron {short(expression)} is not text like '0 3 * * *'")
    if len(expression) > MAX_LENGTH:
        raise InvalidArgument(f"cron is {len(expression):,} characters long; {MAX_LENGTH} are allowed")
    known = ALIASES.get(expression.strip().lower(), expression)
    fields = known.split()
    if len(fields) != _FIELDS:
        more = ": for seconds use every=" if len(fields) == _FIELDS + 1 else ": minute hour day month weekday"
        raise InvalidArgument(f"cron {expression!r} has {len(fields)} fields, not {_FIELDS}{more}")
    try:
        next(CronSim(known, datetime.now(UTC)))
    except CronSimError as error:
        raise InvalidArgument(f"cron {expression!r}: {str(error).lower()}") from None
    except StopIteration:
        raise InvalidArgument(f"cron {expression!r} never fires") from None
    return " ".join(fields)


def check_zone(name: object) -> str:
    """The name of a time zone; raises InvalidArgument where this machine knows none of that name."""
    try:
        if isinstance(name, str) and name:
            return ZoneInfo(name).key
    except (LookupError, ValueError, OSError):  # also what is a folder of zones, and a path out of it
        pass
    raise InvalidArgument(
        f"there is no time zone {short(name)}: give one like 'Europe/Warsaw' (on slim images: pip install tzdata)"
    )


def zone(name: str) -> ZoneInfo:
    """The zone of this name; raises InvalidArgument where this machine knows none of that name.

    It is read anew each hour, so that a change of its rules needs no restart.
    """
    return _zone(name, int(time.monotonic() // 3600))


@lru_cache(maxsize=1024)
def _zone(name: str, _hour: int) -> ZoneInfo:
    return ZoneInfo.no_cache(check_zone(name))


def ticks(expression: str, place: ZoneInfo, after: datetime) -> Iterator[datetime]:
    """The instants behind ``after`` at which a checked expression fires, in order."""
    minute, hour = expression.split()[:2]
    fixed = not minute.startswith("*") and not hour.startswith("*")
    offsets = [(after + by).astimezone(place).utcoffset() or timedelta() for by in (-_DAY, timedelta(), _DAY)]
    change = max(offsets) - min(offsets)
    start = after.astimezone(place).replace(tzinfo=None) - (change + _MINUTE if change else change)
    last, second_comings = after, set[datetime]()
    for wall in CronSim(expression, start):
        while fixed and not _shown(wall, place):
            wall += _MINUTE
        first = wall.replace(tzinfo=place).astimezone(UTC)
        # No later wall time is earlier than this one's first coming; the second ones of earlier ones may be.
        ready = sorted(at for at in second_comings if at < first)
        second_comings.difference_update(ready)
        yield from ready
        if fixed or _shown(wall, place):
            if first > last:
                last = first
                yield first
            again = first if fixed else wall.replace(tzinfo=place, fold=1).astimezone(UTC)
            if again > max(first, after):
                second_comings.add(again)
    yield from sorted(second_comings)


def _shown(wall: datetime, place: ZoneInfo) -> bool:
    """Whether the clocks show this time at all."""
    return wall.replace(tzinfo=place).astimezone(UTC).astimezone(place).replace(tzinfo=None) == wall


__all__ = ["check_cron", "check_zone", "ticks", "zone"]
