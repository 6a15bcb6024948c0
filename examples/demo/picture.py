"""Draw runs as one SVG picture, with a row for each worker slot and for each small customer's wait."""

from collections.abc import Iterator, Sequence
from html import escape

from examples.demo.results import SLOT_COUNT, Run
from examples.demo.shop import FLOOD_SIZE, LARGE_CUSTOMER, SMALL_CUSTOMERS

WIDTH, LEFT, RIGHT = 960, 170, 940
LEGEND_HEIGHT, PANEL_HEIGHT, ROW_HEIGHT = 44, 215, 16
TEXT_COLOR, GRID_COLOR = "#1f2933", "#e3e8ee"
COLORS = {
    LARGE_CUSTOMER: "#c3cdd7",
    **dict(zip(SMALL_CUSTOMERS, ("#1f66b3", "#148a6e", "#8a4fbf"), strict=True)),
    "alert": "#e07b00",
    "charge": "#c8372d",
}
LABELS = {
    LARGE_CUSTOMER: f"{LARGE_CUSTOMER}: {FLOOD_SIZE} parcels",
    "alert": "urgent alert",
    "charge": "payment with retries",
}


def draw(runs: Sequence[Run]) -> str:
    """Return the picture. All runs have the same time axis."""
    height = LEGEND_HEIGHT + PANEL_HEIGHT * len(runs)
    seconds = max(attempt.ended_at for run in runs for attempt in run.attempts)
    parts = [_rectangle(0, 0, WIDTH, height, "white"), *_legend()]
    for number, run in enumerate(runs):
        parts += _panel(run, LEGEND_HEIGHT + PANEL_HEIGHT * number, seconds)
    attributes = f'viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" font-family="system-ui, sans-serif"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {attributes}>', *parts, "</svg>\n"])


def _legend() -> Iterator[str]:
    x = LEFT
    for owner, color in COLORS.items():
        label = LABELS.get(owner, owner)
        yield _rectangle(x, 16, 13, 13, color)
        yield _text(x + 18, 27, label)
        x += 44 + 7 * len(label)


def _panel(run: Run, top: int, seconds: float) -> Iterator[str]:
    scale, slots_top = (RIGHT - LEFT) / seconds, top + 26
    waits_top = slots_top + ROW_HEIGHT * SLOT_COUNT + 8
    bottom = waits_top + ROW_HEIGHT * len(SMALL_CUSTOMERS)
    yield _text(16, top + 16, run.title, size=17)
    yield _text(16, slots_top + ROW_HEIGHT * SLOT_COUNT / 2 + 4, f"{SLOT_COUNT} worker slots")
    for second in range(int(seconds) + 1):
        yield _rectangle(LEFT + second * scale, slots_top, 1, bottom - slots_top + 4, GRID_COLOR)
        yield _text(LEFT + second * scale - 12, bottom + 18, f"{second} s", size=12)
    for attempt in run.attempts:
        x, width = LEFT + attempt.started_at * scale, (attempt.ended_at - attempt.started_at) * scale
        yield _rectangle(x, slots_top + ROW_HEIGHT * attempt.slot, width - 1, ROW_HEIGHT - 2, COLORS[attempt.owner])
    for number, customer in enumerate(SMALL_CUSTOMERS):
        y, wait, color = waits_top + ROW_HEIGHT * number, run.wait_of(customer), COLORS[customer]
        yield _text(16, y + 12, f"{customer} waits {wait:.2f} s", color=color)
        yield _rectangle(LEFT + run.attempts_of(customer)[0].enqueued_at * scale, y + 5, max(2, wait * scale), 5, color)


def _rectangle(x: float, y: float, width: float, height: float, color: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:g}" width="{width:.1f}" height="{height:g}" fill="{color}"/>'


def _text(x: float, y: float, text: str, size: int = 13, color: str = TEXT_COLOR) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" font-size="{size}" fill="{color}">{escape(text)}</text>'
