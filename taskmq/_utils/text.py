"""Numbers with words that agree with them."""

from __future__ import annotations


def counted(value: int, one: str, many: str | None = None) -> str:
    """``1 task``, ``1,204 tasks``; with a verb, ``counted(n, "task waits", "tasks wait")``."""
    return f"{value:,} {one if value == 1 else many or one + 's'}"
