import math
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Any

import pytest

from taskmq import InvalidArgument
from taskmq._model.durations import TEN_YEARS, Moment, microseconds, seconds, to_moment


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (5, 5.0),
        (0, 0.0),
        (2.5, 2.5),
        ("30", 30.0),
        ("30s", 30.0),
        (" 1.5 m ", 90.0),
        ("2h", 7200.0),
        ("1d", 86400.0),
        ("1w", 604800.0),
        ("250ms", 0.25),
        (timedelta(minutes=1, microseconds=5), 60.000005),
    ],
)
def test_all_duration_formats_are_parsed(written: Any, meant: float) -> None:
    assert seconds("delay", written, 0, TEN_YEARS) == pytest.approx(meant, abs=1e-9)


@pytest.mark.parametrize(
    "wrong",
    [-1, -0.001, "-5s", "", "soon", "5 years", "1e3", "٣s", math.nan, math.inf, "nan", True, None, [], 10**400, b"5s"],
    ids=repr,
)
def test_invalid_duration_is_rejected(wrong: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"^delay "):
        seconds("delay", wrong, 0, TEN_YEARS)


def test_range_error_states_range() -> None:
    with pytest.raises(InvalidArgument, match=r"timeout '8d' is not within 1s to 1w"):
        seconds("timeout", "8d", 1.0, 604800.0)


def test_durations_are_integer_microseconds() -> None:
    number = microseconds("delay", 0.0000014, 0, 1)
    assert (type(number), number) == (int, 1)


@pytest.mark.parametrize("zone", [UTC, timezone(timedelta(hours=5, minutes=30))], ids=str)
def test_an_aware_datetime_is_a_point_in_time(zone: tzinfo) -> None:
    when = datetime(2026, 3, 1, 12, 0, 0, 123456, tzinfo=UTC)
    assert to_moment("run_after", when.astimezone(zone)) == Moment(1772366400123456, relative=False)


def test_a_naive_datetime_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="no time zone"):
        to_moment("run_after", datetime(2026, 3, 1))  # noqa: DTZ001


class NoZone(tzinfo):
    def utcoffset(self, _when: datetime | None) -> timedelta | None:
        return None

    dst = utcoffset

    def tzname(self, _when: datetime | None) -> str | None:
        return None


def test_a_zone_without_an_offset_is_naive() -> None:
    with pytest.raises(InvalidArgument, match="no time zone"):
        to_moment("run_after", datetime(2026, 3, 1, tzinfo=NoZone()))


def test_duration_stays_relative_to_store_clock() -> None:
    due = to_moment("run_after", "5m")
    assert due == Moment(300_000_000, relative=True)
    assert due.at(1000) == 300_001_000
    assert Moment(7, relative=False).at(1000) == 7


def test_timestamp_is_at_most_ten_years_ahead() -> None:
    with pytest.raises(InvalidArgument, match="run_after"):
        to_moment("run_after", timedelta(days=4018))
