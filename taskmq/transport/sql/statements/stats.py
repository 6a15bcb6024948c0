"""Build a queue's statistics from the results of queries.py."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from taskmq._utils.validation import MAX_PRIORITY
from taskmq.queue import QueueConfig
from taskmq.transport.base import MAX_COUNTED, QueueStats
from taskmq.transport.sql.constants import COUNT_DEAD, COUNT_READY, COUNT_RETRYING, COUNT_RUNNING, COUNT_SCHEDULED
from taskmq.transport.sql.queue_config import decode_config

OVERDUE, RETRY_OVERDUE, RETRY_IN_LINE = 10, 11, 12
"""Count kinds, in addition to those in constants.py, for tasks whose stored state lags behind the clock.

They are: first due but not promoted, due for a retry but not promoted, and in a ready list but still delayed.
"""

Counts = dict[tuple[int, int], int]
"""A queue's task counts by (kind, priority)."""


def queue_stats(row: Sequence[Any], counts: Counts, handlers: dict[str, int], oldest: dict[int, int]) -> QueueStats:
    """Build the statistics. ``row`` is (queue_id, name, config, paused, served, flows, next_start_at)."""
    _, name, config, paused, served, partitions, next_start_at = row

    def total(kind: int) -> int:
        return sum(count for (counted_kind, _), count in counts.items() if counted_kind == kind)

    by_priority = {}
    for priority in range(MAX_PRIORITY, -1, -1):
        waiting = (COUNT_READY, OVERDUE, RETRY_OVERDUE)
        ready = sum(counts.get((kind, priority), 0) for kind in waiting) - counts.get((RETRY_IN_LINE, priority), 0)
        if ready:
            by_priority[priority] = ready
    settings = decode_config(config) if config else QueueConfig()
    return QueueStats(
        name=name,
        config=replace(settings, paused=bool(paused)),
        scheduled=total(COUNT_SCHEDULED) - total(OVERDUE),
        ready=sum(by_priority.values()),
        running=total(COUNT_RUNNING),
        retrying=total(COUNT_RETRYING) - total(RETRY_OVERDUE) + total(RETRY_IN_LINE),
        dead=total(COUNT_DEAD),
        by_priority=by_priority,
        by_handler={handler: count for handler, count in sorted(handlers.items()) if count},
        partitions=partitions,
        oldest_ready_age=max(oldest.values(), default=None),
        oldest=oldest,
        lagging=max(total(OVERDUE) + total(RETRY_OVERDUE), total(RETRY_IN_LINE)) >= MAX_COUNTED,
        served=served,
        next_start_at=next_start_at,
    )
