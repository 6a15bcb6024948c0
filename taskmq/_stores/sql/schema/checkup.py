"""Report the columns and indexes that this version needs, and that only a migration adds to a database server."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from taskmq._stores.base import Finding
from taskmq._stores.sql.constants import ADDED_COLUMNS, STEP_INDEX, TURN_INDEXES
from taskmq._stores.sql.schema.migrations import missing_names


def check_schema(read_rows: Callable[[str], Iterable[Sequence[Any]]], engine: str) -> list[Finding]:
    """Return a finding if the database lacks one of them."""
    indexes = TURN_INDEXES if engine == "mysql" else (*TURN_INDEXES, STEP_INDEX)
    names = missing_names(engine, read_rows, (*ADDED_COLUMNS, *indexes))
    if not names:
        return []
    lacks_column = names[0] in ADDED_COLUMNS
    effect = "workers wait" if lacks_column else "tasks can wait behind a flood, or overtake it in their order"
    text = f"the database lacks {', '.join(names)}, so {effect}"
    return [
        Finding(check="schema", level="error" if lacks_column else "warning", text=text, fix="run taskmq migrate up")
    ]
