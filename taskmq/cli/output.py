"""Print command output: tables for terminals, tab-separated lines for pipes, and JSON."""

from __future__ import annotations

import sys
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, TypeVar

import click
import msgspec

from taskmq._utils.escaping import sanitize
from taskmq._utils.redaction import without_deep_levels
from taskmq.cli.terminal import echo, echo_unmasked
from taskmq.state import UNKNOWN

_Command = TypeVar("_Command", bound=Callable[..., Any])

_NEVER_WRAPPED = ("id",)
_COLOURED = ("state", "level")
_COLOURS = {
    "SUCCEEDED": "green",
    "RUNNING": "cyan",
    **dict.fromkeys(("FAILED", "EXPIRED", "error", "held"), "red"),
    **dict.fromkeys(("RETRYING", "warning", "paused", "blocked"), "yellow"),
}
"""The colour for the first word of a cell in the ``_COLOURED`` columns. rich omits it if NO_COLOR is set."""


class RowLimit(click.IntRange):
    """A maximum number of rows. A number that no store could hold means the same as the largest that all can."""

    def __init__(self) -> None:
        super().__init__(min=1)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the option's value."""
        return min(int(super().convert(value, param, ctx)), 2**31 - 2)


def json_option(command: _Command) -> _Command:
    """Add ``--json`` to a command, as ``as_json``."""
    return click.option("--json", "as_json", is_flag=True, help="Print JSON, one object per line.")(command)


def echo_json(value: Any) -> None:
    """Print one object on one line."""
    echo_unmasked(to_json(value))


def to_json(value: Any) -> str:
    """Encode a value as JSON. If it is nested too deeply for that, leave out its deep levels."""
    try:
        return msgspec.json.encode(value).decode()
    except RecursionError:
        return msgspec.json.encode(without_deep_levels(value)).decode()


def echo_fields(as_json: bool, **fields: str) -> None:
    """Print what a command has done, as ``name=value`` or as one JSON object."""
    if as_json:
        echo_json(fields)
    else:
        echo_unmasked(" ".join(f"{name}={value}" for name, value in fields.items()))


def echo_table(columns: Sequence[str], rows: Iterable[Sequence[str]], numbers: Container[str] = ()) -> None:
    """Print a table, with the columns in ``numbers`` aligned to the right.

    If stdout is not a terminal, print a header and the rows as tab-separated lines instead.
    """
    if not sys.stdout.isatty():
        for row in (columns, *rows):
            echo("\t".join(sanitize(" ".join(cell.split())) for cell in row), multiline=True)
        return
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        wrapping: dict[str, Any] = {"no_wrap": True} if column in _NEVER_WRAPPED else {"overflow": "fold"}
        table.add_column(column, justify="right" if column in numbers else "left", **wrapping)
    for row in rows:
        styles = (
            _COLOURS.get(cell.partition(" ")[0], "") if name in _COLOURED else ""
            for name, cell in zip(columns, row, strict=False)
        )
        table.add_row(*(Text(sanitize(cell, multiline=True), style) for cell, style in zip(row, styles, strict=True)))
    Console().print(table)


@contextmanager
def progress(label: str, total: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on stderr, if it is a terminal. Yield a function that advances the bar."""
    if not sys.stderr.isatty():
        yield lambda count: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn("{task.description}", markup=False), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as display:
        bar = display.add_task(sanitize(label), total=total)
        yield lambda count: display.advance(bar, count)


def iso(us: int | None) -> str | None:
    """Format a stored time as RFC 3339 in UTC with microseconds, like the HTTP API. Return None if it is unknown."""
    if us is None or us >= UNKNOWN:
        return None
    utc_time = datetime.fromtimestamp(us // 1_000_000, tz=UTC).replace(microsecond=us % 1_000_000)
    return utc_time.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def short_time(us: int | None) -> str:
    """Format a stored time in UTC, to the second."""
    text = iso(us)
    return "" if text is None else f"{text[:10]} {text[11:19]}"


def duration(us: int | None) -> str:
    """Format a duration with its two largest units. Return an empty string for None."""
    if us is None:
        return ""
    if us < 1_000_000:
        return f"{us // 1000}ms"
    remaining_seconds = us // 1_000_000
    parts: list[str] = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, remaining_seconds = divmod(remaining_seconds, size)
        if count or parts:
            parts.append(f"{count}{unit}")
    return " ".join(parts[:2])
