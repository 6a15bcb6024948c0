"""The sequence of an order while slices promote or open many tasks (model.md §6 and §13), as in ``floods.py``."""

from collections.abc import Iterator
from itertools import groupby

from tests.system.simulation.floods import DUE_ORDER, POSITIONS, STEP_ORDER
from tests.system.simulation.history import History


def an_order_starts_nothing_ahead_of_a_due_task(history: History) -> Iterator[str]:
    return _check_sequence(history, DUE_ORDER)


def a_step_joins_its_order_when_it_becomes_runnable(history: History) -> Iterator[str]:
    return _check_sequence(history, STEP_ORDER)


def _check_sequence(history: History, order: str) -> Iterator[str]:
    """Every task runs, in the sequence in which it was sent. Only the running task may be repeated."""
    positions = [position for position, _ in groupby(item.value for item in history.observed("booking", order))]
    if history.observed("flood") and positions != POSITIONS:
        yield f"the order {order} has run its tasks in the sequence {positions}"
