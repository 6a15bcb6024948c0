"""Format counts with singular or plural nouns."""

from __future__ import annotations


def counted(value: int, singular: str, many: str | None = None) -> str:
    """Return ``1 task`` or ``1,204 tasks``.

    With a verb, pass both forms: ``counted(n, "task waits", "tasks wait")``.
    """
    return f"{value:,} {singular if value == 1 else many or singular + 's'}"
