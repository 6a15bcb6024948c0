"""Coercion of cells whose values are easily misread."""

from dataclasses import dataclass
from datetime import date, datetime

import pydantic
import pytest

from taskmq import ConfigError
from taskmq.cli.importer.coercion import Cells
from taskmq.cli.importer.reader import RowError


def book(number: int, at: datetime, plain, **options) -> None:
    pass


CELLS = Cells("book", book, order="month-first")


@pytest.mark.parametrize(
    ("cell", "meant"),
    [
        ("03.04.2026", "2026-03-04T00:00:00"),
        ("3/4/2026 9:30", "2026-03-04T09:30:00"),
        ("3/4/2026 9:30 PM", "2026-03-04T21:30:00"),
        ("3/4/2026 12:30:15 AM", "2026-03-04T00:30:15"),
        ("3/4/2026 12:30pm", "2026-03-04T12:30:00"),
        ("1772582400", "2026-03-04T00:00:00+00:00"),
    ],
)
def test_us_date_and_time_formats_are_parsed(cell: str, meant: str) -> None:
    assert CELLS.convert(1, {"at": cell})["at"].isoformat() == meant


@pytest.mark.parametrize(
    ("name", "cell", "expected_error"),
    [
        ("number", "1.23457E+15", "cut off its last digits"),
        ("at", "20260304", "without hyphens.*a valid example is 2026-03-04T09:30:00"),
    ],
)
def test_lossy_cell_conversion_is_rejected(name: str, cell: str, expected_error: str) -> None:
    with pytest.raises(RowError, match=expected_error):
        CELLS.convert(1, {name: cell})


def test_untyped_json_value_is_unchanged() -> None:
    assert CELLS.fix_row(1, {"plain": 3.0, "other": 2.0}) == {"plain": 3.0, "other": 2.0}


def discount(share: float, due: date) -> None:
    pass


@pytest.mark.parametrize(
    ("cell", "number"), [(".75", 0.75), ("-.5", -0.5), (",25", 0.25), ("5.", 5), ("1,5E-03", 0.0015)]
)
def test_number_without_leading_or_trailing_digits_is_parsed(cell, number):
    assert Cells("discount", discount).convert(1, {"share": cell}) == {"share": number}


@pytest.mark.parametrize(
    ("cell", "day"), [("3/27/26", "2026-03-27"), ("3/27/50", "1950-03-27"), ("27-Mar-49", "2049-03-27")]
)
def test_two_digit_year_needs_the_first_year(cell, day):
    with pytest.raises(RowError, match=r"year has two digits.*--first-year"):
        Cells("discount", discount, order="month-first").convert(1, {"due": cell})
    assert Cells("discount", discount, None, "month-first", 1950).convert(1, {"due": cell})["due"].isoformat() == day


def test_short_date_that_could_begin_with_its_year_needs_the_order():
    with pytest.raises(RowError, match="--dates"):
        Cells("discount", discount, first_year=1950).convert(1, {"due": "26-03-27"})


@pytest.mark.parametrize(("cell", "number"), [("03", 3), ("000", 0), ("-007", -7), (" 09 ", 9)])
def test_number_with_leading_zeros_is_parsed(cell, number):
    assert CELLS.convert(1, {"number": cell, "plain": cell}) == {"number": number, "plain": cell}


@pytest.mark.parametrize(("cell", "number"), [("03.50", 3.5), ("00,25", 0.25)])
def test_fraction_with_leading_zeros_is_parsed(cell, number):
    assert Cells("discount", discount).convert(1, {"share": cell}) == {"share": number}


@pytest.mark.parametrize(("cell", "moment"), [("27.03.26 09:30", "2026-03-27T09:30"), ("27.03.26", "2026-03-27T00:00")])
def test_datetime_with_a_two_digit_year_needs_the_first_year(cell, moment):
    with pytest.raises(RowError, match=r"year has two digits.*--first-year"):
        Cells("book", book, order="day-first").convert(1, {"at": cell})
    assert Cells("book", book, None, "day-first", 1950).convert(1, {"at": cell})["at"] == datetime.fromisoformat(moment)


@dataclass
class Card:
    number: str
    is_active: bool = False


@dataclass
class Bank:
    iban: str


def subscribe(
    active: bool | None,
    method: Card | Bank | None,
    attributes: dict,
    note: str | dict,
    count: pydantic.PositiveInt,
    at: date | datetime,
    amount: Undefined,  # noqa: F821
) -> None:
    pass


@pytest.mark.parametrize(
    ("name", "cell", "value"),
    [
        ("active", "t", True),
        ("active", "f", False),
        ("active", "0", False),
        ("method", '{"number": "1", "is_active": 1}', Card("1", True)),
        ("method", "", None),
        ("attributes", '{"age": 29}', {"age": 29}),
        ("note", '{"age": 29}', '{"age": 29}'),
        ("count", "3", 3),
        ("at", "2027-03-01", date(2027, 3, 1)),
    ],
)
def test_cell_of_a_database_export_is_read_by_its_annotation(name, cell, value):
    assert repr(Cells("subscribe", subscribe).convert(1, {name: cell})) == repr({name: value})


def test_json_row_may_have_numbers_for_booleans_and_json_in_a_string():
    row = Cells("subscribe", subscribe).fix_row(1, {"active": 1, "method": '{"iban": "DE02"}', "count": 1})
    assert repr(row) == repr({"active": True, "method": Bank("DE02"), "count": 1})


@pytest.mark.parametrize(
    ("name", "cell", "error"),
    [("count", "-3", "greater than 0"), ("attributes", '{"age"', "truncated"), ("amount", "10", "lazy import")],
)
def test_cell_that_cannot_get_its_type_is_rejected(name, cell, error):
    with pytest.raises((RowError, ConfigError), match=error):
        Cells("subscribe", subscribe).convert(1, {name: cell})
