"""Read and write the tables of figures."""

import re
from collections.abc import Sequence
from typing import NamedTuple


class Cell(NamedTuple):
    """A figure with its range."""

    row: str
    column: str
    text: str

    @property
    def value(self) -> float:
        """The rate or the duration in this cell, in tasks per second or in seconds."""
        number, unit = re.findall(r"([\d,.]+) ?(/s|µs|ms|s)", self.text)[0]
        return float(number.replace(",", "")) * {"µs": 1e-6, "ms": 1e-3}.get(unit, 1)

    @property
    def library(self) -> str:
        """The library in a comparison's row, which is named ``library, store``."""
        return self.row.rpartition(", ")[0]

    @property
    def store(self) -> str:
        """The store in a comparison's row."""
        return self.row.rpartition(", ")[2]

    @property
    def ratio(self) -> float | None:
        """The ratio that follows the figure, if there is one."""
        match = re.search(r", ([\d.]+) ×", self.text)
        return float(match[1]) if match else None


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table whose header is the first row."""
    header, *lines = (f"| {' | '.join(cells)} |" for cells in rows)
    return "\n".join([header, "|---" * len(rows[0]) + "|", *lines])


def read_cells(page: str, title: str) -> list[Cell]:
    """Return the cells of the table in a section of a page."""
    text = page.partition(f"## {title}\n")[2].partition("\n## ")[0]
    (_, *columns), *rows = (line[2:-2].split(" | ") for line in text.splitlines() if line.startswith("| "))
    return [Cell(row, *cell) for row, *figures in rows for cell in zip(columns, figures, strict=True) if cell[1]]
