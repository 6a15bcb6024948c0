"""The queries that prefetch.py sends with the queue lock, before the ids of the queues are known.

A *partition with keys* is the queue's id, a depth, that many first keys of the partition's ready list as JSON, and the
partition's row. Each key is followed by its task's limit.

The parameters come from ``Prefetch``. ``look`` is the claim's limit, ``runs`` is 1 if the claim may take several tasks
of an ordered partition, and ``limited`` is 1 if the queues may have limits. ``depth``, ``keys``, ``partitions``,
``batch`` and ``lists`` limit the numbers of rows. schema/tables.py explains the short column names.
"""

from __future__ import annotations

from taskmq.transport.sql.constants import DUE, KEYS_PER_READ, PARKED, READY
from taskmq.transport.sql.postgresql.dialect import DIALECT
from taskmq.transport.sql.postgresql.statements import FAST_PATH_NOW, PARTITION_ROW, columns
from taskmq.transport.sql.rows import DueTask
from taskmq.transport.sql.statements.fragments import JOIN_HANDLERS, TASK_ROW

_NAMED_QUEUES = "q.namespace=%(namespace)s AND q.name = ANY(%(names)s)"
_KEY = "s1, s2, seq, handler_id, limit_key, limit_n"
_PARTITION = columns(*PARTITION_ROW.split(", "), prefix="f.")
_OF_QUEUE_NAMES = """unnest(%(queues)s::text[], %(values)s::text[]) r(name, value) CROSS JOIN LATERAL (
  SELECT queue_id FROM taskmq_queues q WHERE namespace=%(namespace)s AND q.name=r.name LIMIT 1) q"""
"""Pairs of a queue's name and a text as ``r``, each with its queue as ``q``."""


def _with_keys(queue_id: str, depth: str) -> str:
    """Return the columns of a partition ``f`` with keys."""
    return f"""{queue_id}, {depth}, (SELECT json_agg(json_build_array({_KEY}))::text FROM (SELECT {_KEY}
  FROM taskmq_tasks k WHERE k.lane=f.flow_id AND k.state={READY} ORDER BY s1, s2, seq LIMIT {depth}) k), {_PARTITION}"""


def _depth(ordered: str, parallel: str) -> str:
    """Return SQL for a partition's depth.

    The depth is ``ordered`` if the partition is ordered (its code starts with "!") and the claim takes no runs.
    """
    return f"CASE WHEN left(f.code, 1)='!' AND %(runs)s=0 THEN {ordered} ELSE {parallel} END"


_JOINING = _depth("1+%(limited)s", "%(depth)s")
"""The depth for a partition that the operation may add to the serving order."""
_IN_TURN = _depth(
    "2*least(q.limited, 1)", f"least(%(look)s+1, greatest(f.weight*(%(look)s/f.total+1)+2, {KEYS_PER_READ}/f.total))"
)
"""The depth for a partition in the serving order. Even with a fair share of the claim, its next head is known."""

READY_LISTS = f"""
SELECT y.* FROM taskmq_queues q {DIALECT.text(JOIN_HANDLERS)}
CROSS JOIN LATERAL (SELECT lane, {_KEY} FROM taskmq_tasks t
  WHERE t.lane=-h.handler_id AND t.state={READY} ORDER BY s1, s2, seq LIMIT %(keys)s) y
WHERE {_NAMED_QUEUES}
"""
PARTITIONS_IN_TURN = f"""
SELECT {_with_keys("q.queue_id", _IN_TURN)}
FROM taskmq_queues q CROSS JOIN LATERAL (SELECT *, count(*) OVER () AS total FROM (SELECT {PARTITION_ROW}
  FROM taskmq_flows WHERE queue_id=q.queue_id AND elig=1 ORDER BY h1, k2, k3, code LIMIT %(partitions)s) f) f
WHERE {_NAMED_QUEUES} AND q.flows>0
"""
PARTITIONS_OF_TASKS = f"""
SELECT {_with_keys("f.queue_id", _JOINING)} FROM unnest(%(seqs)s::bigint[]) r(seq) CROSS JOIN LATERAL (
  SELECT * FROM taskmq_flows WHERE flow_id=(SELECT lane FROM taskmq_tasks t WHERE t.seq=r.seq) LIMIT 1) f
"""
RUN_MATES = f"""
SELECT {TASK_ROW} FROM taskmq_tasks t WHERE run_lane IS NOT NULL
  AND run_lane = ANY(ARRAY(SELECT run_lane FROM taskmq_tasks WHERE seq = ANY(%(seqs)s::bigint[])))
ORDER BY run_lane, s1, s2, seq FOR UPDATE OF t
"""
DUE_TASKS = f"""
SELECT d.*, {_with_keys("q.queue_id", _JOINING)}
FROM taskmq_queues q CROSS JOIN LATERAL (SELECT {columns(*DueTask._fields)} FROM taskmq_tasks
  WHERE queue_id=q.queue_id AND state={DUE} AND due_at<={FAST_PATH_NOW} ORDER BY due_at, seq LIMIT %(batch)s) d
LEFT JOIN LATERAL (SELECT * FROM taskmq_flows WHERE queue_id=q.queue_id AND code=d.code LIMIT 1) f ON true
WHERE {_NAMED_QUEUES}
"""
DUE_PARTITIONS = f"""
SELECT {_with_keys("q.queue_id", _JOINING)} FROM taskmq_queues q CROSS JOIN LATERAL (SELECT * FROM taskmq_flows
  WHERE queue_id=q.queue_id AND blocked_until IS NOT NULL AND blocked_until<={FAST_PATH_NOW}
  ORDER BY blocked_until, blocked_seq LIMIT %(batch)s) f
WHERE {_NAMED_QUEUES}
"""

# ── enqueueing ──

PARTITIONS_BY_CODE = f"""
SELECT q.queue_id, r.value, f.* FROM {_OF_QUEUE_NAMES}
LEFT JOIN LATERAL (SELECT {PARTITION_ROW} FROM taskmq_flows
  WHERE queue_id=q.queue_id AND code=r.value LIMIT 1) f ON true
"""
KEYS = f"""
SELECT q.queue_id, r.value, k.* FROM {_OF_QUEUE_NAMES}
LEFT JOIN LATERAL (SELECT task_id, digest, expires_at FROM taskmq_keys
  WHERE queue_id=q.queue_id AND idem_key=r.value LIMIT 1) k ON true
"""
NEXT_SEQS = f"""
SELECT nextval('taskmq_seq') FROM generate_series(1, %(count)s)
WHERE NOT EXISTS (SELECT FROM taskmq_tasks WHERE id = ANY(%(ids)s))
  AND NOT EXISTS (SELECT FROM taskmq_history WHERE id = ANY(%(ids)s))
  AND (SELECT count(*) FROM taskmq_queues q WHERE {_NAMED_QUEUES} AND max_queued IS NULL)=cardinality(%(names)s)
  AND NOT EXISTS (SELECT FROM {_OF_QUEUE_NAMES}
    CROSS JOIN LATERAL (SELECT FROM taskmq_keys WHERE queue_id=q.queue_id AND idem_key=r.value LIMIT 1) k)
"""
"""Draws numbers only if every message will be stored, so that they are the same as on other stores."""

# ── limits ──

# The parked lists from which a task may return because a slot has been freed.
OWING = f"""
SELECT q.queue_id, h.handler_id, p.* FROM taskmq_queues q {DIALECT.text(JOIN_HANDLERS)} CROSS JOIN LATERAL (
  SELECT limit_key, n, owed FROM taskmq_parked WHERE handler_id=h.handler_id AND owed>0 OFFSET 0) p
WHERE {_NAMED_QUEUES} AND q.limited>0
"""
# The parked lists whose next rate token is available.
OPENING = f"""
SELECT q.queue_id, h.handler_id, r.* FROM taskmq_queues q {DIALECT.text(JOIN_HANDLERS)} CROSS JOIN LATERAL (
  SELECT limit_key, terms FROM taskmq_rates WHERE handler_id=h.handler_id AND opens_at<={FAST_PATH_NOW}
  ORDER BY opens_at LIMIT %(lists)s) r
WHERE {_NAMED_QUEUES}
"""
_LISTS = """unnest(%(handlers)s::bigint[], %(keys)s::text[], %(ns)s::bigint[], %(numbers)s::bigint[])
  WITH ORDINALITY r(handler, key, n, number, position)"""
"""Parked lists, each with a number: how many turns to read, or a lane."""
_OF_LIST = f"handler_id=r.handler AND limit_key=r.key AND limit_n=r.n AND state={PARKED}"
_TURNS = f"SELECT s1, s2, rtag, seq, lane FROM taskmq_tasks WHERE {_OF_LIST} ORDER BY s1, s2, rtag, seq LIMIT r.number"
PARKED_TURNS = f"SELECT r.position-1, w.* FROM {_LISTS} CROSS JOIN LATERAL ({_TURNS}) w"
# For each partition among a list's first turns, as many of its first tasks as it has turns, and the partition itself.
PARKED_TASKS = f"""
SELECT r.position-1, t.*, {_with_keys("f.queue_id", _JOINING)} FROM {_LISTS}
CROSS JOIN LATERAL (SELECT lane, count(*) AS turns FROM ({_TURNS}) w GROUP BY lane) l
CROSS JOIN LATERAL (SELECT {TASK_ROW} FROM taskmq_tasks t WHERE t.lane=l.lane AND {_OF_LIST}
  ORDER BY s1, s2, seq LIMIT l.turns) t
LEFT JOIN LATERAL (SELECT * FROM taskmq_flows WHERE flow_id=l.lane LIMIT 1) f ON true
"""
LAST_TURNS = f"""
SELECT (SELECT rtag FROM taskmq_tasks WHERE lane=r.number AND {_OF_LIST} ORDER BY rtag DESC LIMIT 1) FROM {_LISTS}
"""
