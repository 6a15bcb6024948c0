"""A file cannot pass an infinite amount as a Decimal."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from taskmq.cli.importer.coercion import Cells
from taskmq.cli.importer.reader import RowError


@dataclass
class Item:
    price: Decimal


def pay(amount: Decimal | None, items: list[Item], note: str) -> None: ...


@pytest.mark.parametrize("text", ["Infinity", "-inf", "NaN", "sNaN"])
def test_decimal_must_be_finite(text):
    cells = Cells("pay", pay)
    with pytest.raises(RowError, match="expected a finite number"):
        cells.convert(2, {"amount": text})
    for row in ({"amount": text}, {"items": [{"price": text}]}):
        with pytest.raises(RowError, match="expected a finite number"):
            cells.fix_row(2, row)
    assert cells.fix_row(2, {"amount": "1.5", "note": text}) == {"amount": "1.5", "note": text}
