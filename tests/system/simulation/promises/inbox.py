"""The promises of an inbox, as ``inbox_rows.py`` uses it."""

from collections.abc import Iterator
from itertools import groupby

from tests.system.simulation.history import History
from tests.system.simulation.inbox_rows import HELD_ORDER, ORDERS, TASK_COUNT


def a_committed_row_becomes_one_task(history: History) -> Iterator[str]:
    for order in ORDERS if history.observed("inbox") else ():
        positions = sorted(position for position, _ in {item.value for item in history.observed("posting", order)})
        if positions != list(range(TASK_COUNT)):
            yield f"the order {order} has tasks for the positions {positions}"


def rows_and_calls_keep_one_order(history: History) -> Iterator[str]:
    for order in ORDERS:
        if (positions := _positions(history, order)) != sorted(positions):
            yield f"the order {order} has run its tasks in the sequence {positions}"


def a_rejected_row_holds_its_order(history: History) -> Iterator[str]:
    if history.observed("inbox") and (positions := _positions(history, HELD_ORDER)) != [0]:
        yield f"the order with a bad second row has run the tasks {positions}"
    if history.observed("inbox") and not history.observed("held call"):
        yield "a call behind the bad row has not raised"


def _positions(history: History, order: str) -> list[int]:
    """Only the running task may be repeated."""
    return [position for position, _ in groupby(item.value[0] for item in history.observed("posting", order))]
