"""The small numbers that columns carry, apart from ``tables`` so that using a database needs no SQLAlchemy."""

from __future__ import annotations

from taskmq.names import MAX_PRIORITY
from taskmq.state import TaskState

SCHEMA_VERSION = 2
ADDED_TABLES = ("taskmq_schedules", "taskmq_stages", "taskmq_rates", "taskmq_samples")
"""Tables that an older database may lack (tables.py)."""
ADDED_TO_FILES = ("taskmq_changes",)
"""Those that only SQLite has."""
ADDED_INDEXES = ("ix_taskmq_history_died", "ix_taskmq_flows_stopped", "ix_taskmq_tasks_again")
"""Indexes that it may lack, for operators' listings: without them these take longer. Not every engine needs each."""
SHORTLIST_INDEXES = ("ix_taskmq_tasks_urgent", "ix_taskmq_tasks_moment", "ix_taskmq_flows_moment")
"""Those that a database server may lack, for claims from very many busy queues (statements/shortlist.py)."""

STOPPED = "held_by IS NOT NULL OR paused=1 OR blocked_until IS NOT NULL"
"""Of a partition: nothing of it can be claimed. An index holds just these, for queries that say it in these words."""

# state of an unfinished task
DUE, READY, RUNNING, PARKED = 0, 1, 2, 3

# what SHORTLIST_INDEXES hold on PostgreSQL
URGENT = f"state={READY} AND s1<{MAX_PRIORITY}"
"""Of a task: it is in the line of a strict queue, above priority 0."""
MOMENT = "least(due_at, expires_at)"
"""When a waiting task falls due or expires."""
BLOCK_END = "(blocked_until+0)"
"""When a partition's delay ends. The sum keeps statements for one queue off this index."""

# what a queue has seen: tasks with limits by key, and such with rates
LIMITED, RATED = 1, 2

AT_ONCE = 0
"""``due_at`` of a task that enters its line at the next look, before all that fell due: by any clock it is due."""

# state of an ended one
ENDED = {4: TaskState.SUCCEEDED, 5: TaskState.FAILED, 6: TaskState.CANCELLED, 7: TaskState.EXPIRED}
CODE_OF = {state: code for code, state in ENDED.items()}
SUCCEEDED, FAILED, CANCELLED, EXPIRED = ENDED

# what taskmq_counts counts: unfinished tasks by where they are, and dead letters; a parked task counts as ready
COUNT_SCHEDULED, COUNT_READY, COUNT_RUNNING, COUNT_RETRYING, COUNT_DEAD = 0, 1, 2, 3, 5

COUNT_QUEUED = (COUNT_SCHEDULED, COUNT_READY, COUNT_RETRYING)
"""What ``max_queued`` bounds."""

# how long an idempotency key lives
KEY_WITH_RECORD, KEY_UNTIL_END, KEY_WITH_TTL = 0, 1, 2


def reservation_of(now: int) -> int:
    """The ``batch`` of a task that is reserved only: below 0, so that nobody is blamed when it ends (leases.py)."""
    return -now


BATCH, SHARED_BATCH = 100, 500
"""Most tasks that one verb promotes, reaps or expires in a queue: on SQLite more holds the writer too long; where many
write at the same time a batch is dearer to begin."""
