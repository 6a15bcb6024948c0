"""CSV as spreadsheets, Windows and people write it: where its header is and what separates its cells.

Cells are separated by commas, semicolons, tabs or bars; a ``sep=;`` line says by which. Where the handler is known, the
header is the first of the upper lines whose names fit it. Where it is not, the header is the first line, and two
separators that both make a table of it are a question to the user, not a guess.

Blanks around the header's names, empty columns at the right and lines without any content mean nothing. Cells keep
their blanks, unless the header shows that the file puts them after each separator.

A sum below the rows, as spreadsheets have it, looks like one more row: whether it is one is a question, too.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Literal, NamedTuple

from taskmq._utils.text import counted

SEPARATORS = {",": "comma", ";": "semicolon", "\t": "tab", "|": "bar"}

_MAX_CELL = 1 << 20  # above every limit on arguments: what is too large is refused by the app, which names its limit
_SAMPLE = 50  # lines that are looked at before the first row is read
_SHOWN = 40  # letters of a cell
_SEP_LINE = re.compile(r'"?sep=(.)"?[,;\t|]*\s*\Z', re.IGNORECASE)

_TOTAL = re.compile(
    r"\s*((grand |sub-?)?totals?|sum|gesamt(summe)?|(zwischen)?summe|somme|sous-total|suma|totale|totaal|summa|totalt"
    r"|razem|ogółem|celkem|итого|всего|合计|总计|小计|合計|総計|小計)\s*:?\s*",
    re.IGNORECASE,
)
Totals = Literal["skip", "publish"]
Fits = Callable[[list[str]], bool]


class Row(NamedTuple):
    """One row: the line it starts on, counted from 1, and its values by column."""

    line: int
    values: dict[str, Any]


class RowFault(Exception):
    """A line that cannot be used. ``line`` counts from 1."""

    def __init__(self, line: int, what: str) -> None:
        super().__init__(f"line {line:,}: {what}")
        self.line = line


class Layout(NamedTuple):
    """How a table is written: the line of its header, what separates cells, and whether blanks follow that."""

    line: int
    separator: str
    padded: bool = False


class Table(NamedTuple):
    """The names of the columns, and the rows below them."""

    header: list[str]
    rows: Iterator[Row]
    layout: Layout


def read_table(
    lines: Iterator[str],
    fits: Fits | None = None,
    separator: str | None = None,
    header_line: int | None = None,
    totals: Totals | None = None,
) -> Table:
    """Find the header and read it; raises RowFault. ``fits``: whether the handler takes columns of these names."""
    csv.field_size_limit(_MAX_CELL)
    sample = list(islice(lines, max(_SAMPLE, header_line or 0)))
    first = 1
    if sample and (told := _SEP_LINE.match(sample[0])):
        separator, first = separator or told[1], 2
    layout = _layout(sample, header_line or first, fits if header_line is None else None, separator)
    below = chain(sample[layout.line - 1 :], lines)
    reader = csv.reader(below, strict=True, delimiter=layout.separator, skipinitialspace=layout.padded)
    records = _records(reader, layout.line - 1)
    header = _names(next(records, (0, []))[1])
    if not header:
        raise RowFault(layout.line, "no header: the first line must name the columns")
    for name in header:
        if not name or header.count(name) > 1:
            told_twice = " twice" if name else "; if another line names the columns, say --header-line"
            raise RowFault(layout.line, f"the header names a column {name!r}{told_twice}")
    rows = _rows(records, header)
    return Table(header, rows if totals == "publish" else _without_totals(rows, totals), layout)


def _layout(sample: list[str], first: int, fits: Fits | None, separator: str | None) -> Layout:
    """The first line and separator whose names fit; without ``fits``, the line ``first`` and its only separator."""
    tried = [separator] if separator else list(SEPARATORS)
    if fits is not None:
        for line in range(first, len(sample) + 1):
            for sign in tried:
                if layout := _at(sample, line, sign):
                    header = _heads(sample, layout)[0]
                    if (line == first or len(header) > 1) and fits(header):  # one word may as well be a value
                        return layout
    found = [layout for sign in tried if (layout := _at(sample, first, sign)) and len(_heads(sample, layout)[0]) > 1]
    if len(found) > 1:
        even = [layout for layout in found if len({len(cells) for cells in _heads(sample, layout)}) == 1]
        found = even or found
    if len(found) > 1:
        names = " and ".join(f"{SEPARATORS[layout.separator]}s" for layout in found)
        raise RowFault(first, f"{names} both make columns of the header; say which with --separator")
    return found[0] if found else Layout(first, separator or ",")


def _at(sample: list[str], line: int, separator: str) -> Layout | None:
    """The layout with its header on this line, if there is a record."""
    plain = Layout(line, separator)
    names = next(iter(_cells(sample, plain)), None)
    if not names:
        return None
    return plain._replace(padded=any(name[:1] == " " for name in names[1:]))


def _heads(sample: list[str], layout: Layout) -> list[list[str]]:
    """The names of the header and the cells of the rows below it, as far as the sample goes."""
    return [_names(cells) if n == 0 else cells for n, cells in enumerate(_cells(sample, layout))]


def _cells(sample: list[str], layout: Layout) -> Iterator[list[str]]:
    lines = sample[layout.line - 1 :]
    reader = csv.reader(lines, delimiter=layout.separator, skipinitialspace=layout.padded)
    try:
        yield from (cells for cells in reader if cells)
    except csv.Error:  # told when the rows are read
        return


def _names(cells: Iterable[str]) -> list[str]:
    """The header's names without blanks around them, and without the empty ones at its end."""
    names = [cell.strip() for cell in cells]
    while len(names) > 1 and not names[-1]:
        names.pop()
    return names


def _rows(records: Iterator[tuple[int, list[str]]], header: list[str]) -> Iterator[Row]:
    width = len(header)
    for line, cells in records:
        if len(cells) != width or not cells[0]:
            if (width > 1 or len(cells) > 1) and not any(map(str.strip, cells)):
                continue
            if len(cells) < width or any(map(str.strip, cells[width:])):
                raise RowFault(line, _uneven(cells, header))
        yield Row(line, dict(zip(header, cells, strict=False)))


def _without_totals(rows: Iterator[Row], totals: Totals | None) -> Iterator[Row]:
    """All but those that are called a total and have empty cells or come last; raises RowFault unless told to skip."""
    held = None
    for row in rows:
        if held is not None:
            yield held
            held = None
        name = next(iter(row.values.values())) or next(filter(None, row.values.values()), "")
        if not _TOTAL.fullmatch(name):
            yield row
        elif "" in row.values.values():
            _pass_over(row, name, totals)
        else:
            held = row
    if held is not None:
        _pass_over(held, name, totals)


def _pass_over(row: Row, name: str, totals: Totals | None) -> None:
    if totals is None:
        raise RowFault(row.line, f"{name!r} may be a sum of the rows above; say --totals skip, or --totals publish")


def _uneven(cells: list[str], header: list[str]) -> str:
    told = f"{counted(len(cells), 'cell')}, but the header has {len(header)}"
    if len(header) == 1:
        return f"{told} ({header[0]!r}); if another line names the columns, say --header-line"
    if len(cells) > len(header):
        return f"{told}; a text that has the separator in it needs quotes"
    first = next(filter(str.strip, cells), "")
    return f"{told}; it begins with {first[:_SHOWN]!r}: if it is no row, delete it"


def _records(reader: Any, above: int) -> Iterator[tuple[int, list[str]]]:
    """The records that are not blank, each with the line it starts on: a quoted cell may go over several."""
    while True:
        line = above + reader.line_num + 1
        try:
            cells = next(reader, None)
        except csv.Error as error:
            raise RowFault(line, f"not CSV: {error}") from error
        if cells is None:
            return
        if cells:
            yield line, cells
