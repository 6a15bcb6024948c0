"""The function that RQ's worker imports."""

# mypy: ignore-errors

from peer import mark


def noop(value):
    mark(value)
