"""Decode a file and read its rows one at a time, so that every error has a line number.

The encoding is UTF-8, or UTF-16 if a byte-order mark or zero bytes indicate that. Any other encoding must be specified.
Unix, Windows and classic Mac line endings are accepted, and blank lines are skipped.
"""

from __future__ import annotations

import io
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import IO, Literal, NamedTuple

from taskmq._importer.csv_reader import Fits, Quoting, Row, RowError, Table, Totals, read_table
from taskmq._importer.json_reader import read_objects

__all__ = ["Format", "Reading", "Row", "RowError", "read_rows"]

Format = Literal["csv", "json", "jsonl"]

_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # .xlsx and .ods, .xls
_PIECE = 1 << 16
_UNDECODED = re.compile("[\udc80-\udcff]")


class Reading(NamedTuple):
    """The user's options for reading a file. None means that the value is detected."""

    form: Format
    encoding: str | None = None
    separator: str | None = None
    header_line: int | None = None
    totals: Totals | None = None
    quoting: Quoting | None = None


def read_rows(
    source: IO[bytes], reading: Reading, fits: Fits | None = None, selected: Collection[str] | None = None
) -> tuple[Table | None, Iterator[Row]]:
    """Return the table and its rows. For JSON, which has no header, the table is None.

    An invalid header raises RowError immediately, and an invalid row raises it during iteration.
    """
    lines = _decode_lines(source, reading)
    if reading.form != "csv":
        return None, read_objects(lines)
    table = read_table(lines, fits, reading.separator, reading.header_line, reading.totals, selected, reading.quoting)
    return table, table.rows


def _decode_lines(source: IO[bytes], reading: Reading) -> Iterator[str]:
    """Yield the decoded lines. A JSON array is often one long line, so it is read in pieces."""
    buffered = io.BufferedReader(source, 1 << 16)  # type: ignore[type-var]  # any binary file object works
    start = buffered.peek(4)[:4]
    if start in _WORKBOOKS:
        raise RowError(1, "this is a workbook, not text; save the sheet as CSV (UTF-8) in Excel or LibreOffice")
    encoding = reading.encoding or _detect_encoding(start)
    errors = "surrogateescape" if encoding.startswith("utf-8") else "strict"
    text = io.TextIOWrapper(buffered, encoding, errors, newline="")
    array = reading.form != "csv" and buffered.peek().decode(encoding, "ignore").lstrip().startswith("[")
    number, before = 1, 0
    try:
        while line := text.readline(_PIECE if array else -1):
            if not line.isascii() and (stray := _UNDECODED.search(line)):
                at = before + len(line[: stray.start()].encode()) + 1
                raise RowError(
                    number,
                    f"not UTF-8 (byte {at}); specify the encoding, e.g. --encoding cp1252 for Western European Windows",
                )
            yield line
            number, before = (number + 1, 0) if line[-1] in "\r\n" else (number, before + len(line.encode()))
    except UnicodeError as error:
        raise RowError(number, f"not {encoding}: {error}; specify the encoding with --encoding") from error
    finally:
        with suppress(ValueError):  # closed already
            text.detach().detach()


def _detect_encoding(start: bytes) -> str:
    if start[:2] in (b"\xff\xfe", b"\xfe\xff"):
        return "utf-16"
    if len(start) > 1 and start.count(0):
        return "utf-16-be" if start[0] == 0 else "utf-16-le"
    return "utf-8-sig"
