"""Stepping through an index that holds one kind of thing, from queue to queue: those without it cost nothing."""

from __future__ import annotations

from collections.abc import Collection

from taskmq.transport.sql.constants import PARKED, READY
from taskmq.transport.sql.statements.fragments import BLOCK, EXPIRY, LEASE, TASK

STEPPED = {
    "later": ("queue_id", "taskmq_tasks", TASK[2]),
    "leased": ("queue_id", "taskmq_tasks", LEASE[2]),
    "late": ("queue_id", "taskmq_tasks", EXPIRY[2]),
    "blocked": ("queue_id", "taskmq_flows", BLOCK[2]),
    "turns": ("queue_id", "taskmq_flows", "elig=1"),
    "parked": ("handler_id", "taskmq_tasks", f"state={PARKED}"),
    "lined": ("lane", "taskmq_tasks", f"state={READY}"),
}
"""What is looked for: the number that its index begins with, its table, and what is true of it."""


def between(**columns: Collection[int]) -> dict[str, int]:
    """The parameters of steps that are bounded by the least and the greatest of these numbers."""
    above = {f"{column}_above": min(numbers, default=1) - 1 for column, numbers in columns.items()}
    return above | {f"{column}_last": max(numbers, default=0) for column, numbers in columns.items()}


def steps(name: str, *, bounded: bool = False) -> str:
    """A recursive table of this name, with the numbers ``x`` that its index has: at most ``:steps`` of them."""
    column, source, condition = STEPPED[name]
    if bounded:
        condition += f" AND {column}<=:{column}_last"
    after = f"(SELECT {column} FROM {source} d WHERE {condition} AND {column}>{{}} ORDER BY {column} LIMIT 1)"
    return f"""{name}(x, n) AS (SELECT {after.format(f":{column}_above" if bounded else 0)}, 1
  UNION ALL SELECT {after.format(f"{name}.x")}, n+1 FROM {name} WHERE x IS NOT NULL AND n<:steps)"""
