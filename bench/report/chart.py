"""Draw the comparison with other libraries as an SVG bar chart."""

from collections.abc import Mapping
from html import escape

LABEL_WIDTH, PANEL_WIDTH, VALUE_WIDTH, ROW_HEIGHT, TOP = 170, 290, 60, 19, 34
OURS, THEIRS = "#1f6feb", "#9aa4b1"


def bar_chart(panels: Mapping[str, Mapping[str, float]]) -> str:
    """Return one panel per title, with a bar for each row. A row is named ``library, store``.

    Rows are grouped by store, and all bars of a panel have the same scale.
    """
    groups: dict[str, list[str]] = {}
    for row in dict.fromkeys(row for rates in panels.values() for row in rates):
        groups.setdefault(row.rpartition(", ")[2], []).append(row)
    shapes = [_text(LABEL_WIDTH + n * PANEL_WIDTH, 20, title, 'font-weight="bold"') for n, title in enumerate(panels)]
    y = TOP
    for store, rows in groups.items():
        shapes.append(_text(8, y + 13, store, 'font-weight="bold"'))
        for row in rows:
            y += ROW_HEIGHT
            library = row.rpartition(", ")[0]
            shapes.append(_text(LABEL_WIDTH - 8, y + 13, library, 'text-anchor="end"'))
            for n, rates in enumerate(panels.values()):
                if row in rates:
                    x = LABEL_WIDTH + n * PANEL_WIDTH
                    width = max(1, round((PANEL_WIDTH - VALUE_WIDTH) * rates[row] / max(rates.values())))
                    colour = OURS if library == "taskmq" else THEIRS
                    shapes.append(f'<rect x="{x}" y="{y + 2}" width="{width}" height="14" fill="{colour}"/>')
                    shapes.append(_text(x + width + 5, y + 13, f"{rates[row]:,.0f}"))
        y += ROW_HEIGHT + 6
    width, height = LABEL_WIDTH + len(panels) * PANEL_WIDTH, y + 4
    size = f'viewBox="0 0 {width} {height}" width="{width}"'
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
            f'<rect width="{width}" height="{height}" fill="#fff"/>',
            *shapes,
            "</svg>\n",
        ]
    )


def _text(x: int, y: int, text: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" fill="#1c2128" {attributes}>{escape(text)}</text>'
