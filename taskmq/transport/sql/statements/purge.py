"""Find the seqs of a queue's waiting tasks, in no particular order, so that they can be cancelled.

The queries use the ready lists of the queue's handlers and partitions, and the index of delayed tasks. Filtering by
queue alone would scan all tasks in the store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from taskmq.transport.sql.constants import DUE, PARKED, READY

MAX_TASKS = 10_000
"""Maximum number of tasks that one query returns."""
PARTITIONS_PER_QUERY = 1000
"""Number of partitions that one query covers."""

NEWEST = "SELECT coalesce(max(seq), 0) FROM taskmq_tasks"
_HANDLERS = """
SELECT handler_id FROM taskmq_handlers h JOIN taskmq_queues q USING (queue_id)
WHERE q.namespace=:namespace AND q.name=:queue
"""
_QUEUE = "queue_id=(SELECT queue_id FROM taskmq_queues WHERE namespace=:namespace AND name=:queue)"
_PARTITION = f"SELECT code, flow_id FROM taskmq_flows WHERE {_QUEUE} AND code=:code"
_PARTITIONS = f"SELECT code, flow_id FROM taskmq_flows WHERE {_QUEUE} AND code>:after ORDER BY code LIMIT :lines"
# The +0 stops planners from scanning the index on seq.
_OLD = "seq+0<=:until LIMIT :most"
_DELAYED = f"SELECT seq FROM taskmq_tasks WHERE {_QUEUE} AND state={DUE} AND {{}}{_OLD}"
_IN_LINE = tuple(
    f"SELECT seq FROM taskmq_tasks WHERE lane IN #lanes AND state={state} AND {_OLD}" for state in (READY, PARKED)
)

Query = Callable[..., Sequence[Sequence[Any]]]


def waiting_seqs(query: Query, queue: str, code: str | None, until: int) -> list[int]:
    """Return some seqs, up to ``until``, of a queue's or partition's waiting tasks. Empty means none are left."""
    seqs: list[int] = []
    for lanes in _lanes(query, queue, code):
        for statement in _IN_LINE:
            seqs += [row[0] for row in query(statement, lanes=lanes, until=until, most=MAX_TASKS)]
        if len(seqs) >= MAX_TASKS:
            return seqs
    values = {} if code is None else {"code": code}
    delayed_rows = query(
        _DELAYED.format("" if code is None else "code=:code AND "), queue=queue, until=until, most=MAX_TASKS, **values
    )
    return seqs + [row[0] for row in delayed_rows]


def _lanes(query: Query, queue: str, code: str | None) -> Iterator[list[int]]:
    """Yield the queue's ready-list ids in batches."""
    if code is not None:
        yield [row[1] for row in query(_PARTITION, queue=queue, code=code)]
        return
    yield [-row[0] for row in query(_HANDLERS, queue=queue)]
    after = ""
    while rows := query(_PARTITIONS, queue=queue, after=after, lines=PARTITIONS_PER_QUERY):
        yield [row[1] for row in rows]
        after = rows[-1][0]
