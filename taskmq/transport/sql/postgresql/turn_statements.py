"""The parts with which plain_enqueue.py stores a task that changes its queue's serving order, in one round trip.

They are ports of ``QueueState.partition_for``, ``enter`` and ``update_eligibility`` for one new task in a queue without
limits. The comparison of random programs with the memory store keeps both versions in step.

The fragments are CTEs that follow ``target``, the row with the task's queue and sort key (``s1``, ``s2``, ``seq``). A
partition with a claimable task (``elig``) *joins* the serving order. In a strict queue, it is *stamped* when it joins
and when the priority of its first task changes (policy/partition_fairness.py): the clock of the task's priority becomes
``stamped_at``, and the partition's ``tag`` is one turn later. ``ulive`` and ``utags`` are the same for the
unpartitioned tasks. ``h1``, ``h2`` and ``hseq`` are the sort key of a partition's first task. A code that starts with
"!" means an ordered partition. policy/partition_settings.py explains the ``declared_`` columns.
"""

from __future__ import annotations

from taskmq._utils.validation import MAX_PRIORITY
from taskmq.policy.partition_fairness import ALL_ZERO, TURN_LENGTH
from taskmq.transport.sql.postgresql.deleted_partitions import partition_by_code
from taskmq.transport.sql.postgresql.newest_rows import is_locked_queue, newest
from taskmq.transport.sql.postgresql.variants import STAMP, with_variant
from taskmq.transport.sql.statements.fragments import IN_LINE, exists

_SET_LOCKED_QUEUE = "SELECT set_config('taskmq.locked_queue', queue_id::text, true) FROM"
_IS_NOT_STORED = "NOT EXISTS (SELECT FROM taskmq_tasks WHERE id=%(id)s)"
_QUEUE_KEY = {"namespace": "%(namespace)s", "name": "%(name)s::text"}
LOCK_FOR_TURN = with_variant(
    f"""{_SET_LOCKED_QUEUE} (SELECT queue_id FROM taskmq_queues
  WHERE namespace=%(namespace)s AND name=%(name)s AND {_IS_NOT_STORED} FOR UPDATE) q""",
    f"{_SET_LOCKED_QUEUE} {newest('taskmq_queues', 'queue_id', _QUEUE_KEY, ' FOR UPDATE')} q WHERE {_IS_NOT_STORED}",
)
"""Locks the queue, unless an earlier statement has stored the task without the lock."""
IS_LOCKED = "queue_id::text=current_setting('taskmq.locked_queue', true)"
"""False for a queue that another session has created since LOCK_FOR_TURN."""
HAS_NO_CUSTOMERS = f"""(left(%(code)s::text, 1)<>'!'
    OR {partition_by_code("t.queue_id", "%(code)s::text", "has_customers")} IS NULL)"""
"""False for an order whose head may have to be lent or recalled (transport/customers.py)."""
SORT_KEY = f""", nextval('taskmq_seq') AS seq, CASE WHEN aging_us>0 THEN {{priority}} ELSE 0 END AS s2,
    CASE WHEN aging_us>0 THEN now-{{priority}}*aging_us ELSE {MAX_PRIORITY}-{{priority}} END AS s1"""


def _by_priority(column: str) -> str:
    """Return a column that has a number for each priority as JSON."""
    return f"coalesce({column}, '{list(ALL_ZERO)}')::jsonb"


def _with_number(column: str, priority: str, number: str) -> str:
    """Return the value of such a column after the number of one priority has changed."""
    return f"jsonb_set({_by_priority(column)}, ARRAY[{priority}::text], to_jsonb({number}))::text"


def _stamped_at(priority: str) -> str:
    """Return the clock of a priority after a stamp."""
    return f"greatest(({_by_priority('clocks')}->>{priority}::int)::bigint, v)+1"


_PRIORITY = "%(priority)s::bigint"
UNPARTITIONED_TURN = f"""
  joined AS (UPDATE taskmq_queues q SET ulive=1,
    clocks=CASE WHEN aging_us>0 THEN clocks ELSE {_with_number("clocks", _PRIORITY, _stamped_at(_PRIORITY))} END,
    utags=CASE WHEN aging_us>0 THEN utags
      ELSE {_with_number("utags", _PRIORITY, f"{_stamped_at(_PRIORITY)}+{TURN_LENGTH}")} END
    WHERE q.{is_locked_queue("(SELECT queue_id FROM target WHERE flows>0 AND ulive=0)")}),"""
PARTITION_TURN = f"""
  -- the partition as it is stored or as a new one, with the task's settings
  stored_partition AS MATERIALIZED (SELECT t.*, f.flow_id IS NULL AS created, coalesce(f.flow_id, t.seq) AS flow_id,
      coalesce(f.elig, 0) AS was_eligible, coalesce(f.tag, 0) AS tag, f.h1, f.h2, f.hseq, f.hhandler, s.*,
      (s.weight, s.max_running, s.declared_weight, s.declared_max_running)
        IS DISTINCT FROM (f.weight, f.max_running, f.declared_weight, f.declared_max_running) AS reconfigured,
      f.h1 IS NULL OR (t.s1, t.s2, t.seq)<(f.h1, f.h2, f.hseq) AND f.hseq IS DISTINCT FROM f.started_seq AS is_head,
      (f.blocked_until IS NULL AND f.held_by IS NULL AND coalesce(f.paused, 0)=0 AND coalesce(f.n_run<
        least(CASE WHEN left(f.code, 1)='!' THEN 1 END, s.max_running), true))::int AS elig
    FROM target t LEFT JOIN LATERAL {partition_by_code("t.queue_id", "%(code)s::text")} f ON true
    CROSS JOIN LATERAL (SELECT
      coalesce(CASE WHEN f.declared_weight IS NULL THEN %(pweight)s::bigint END, f.weight, 1) AS weight,
      coalesce(CASE WHEN f.declared_max_running IS NULL THEN %(pmax)s::bigint END, f.max_running) AS max_running,
      CASE WHEN f.declared_weight IS NOT NULL THEN coalesce(%(pweight)s::bigint, f.declared_weight)
        END AS declared_weight,
      CASE WHEN f.declared_max_running IS NOT NULL THEN coalesce(%(pmax)s::bigint, f.declared_max_running)
        END AS declared_max_running) s),
  -- its new state, if the task changes it
  changed AS MATERIALIZED (SELECT *,
      CASE WHEN is_stamped THEN stamped_at+({2 * TURN_LENGTH}+weight)/(2*weight) ELSE tag END AS new_tag
    FROM (SELECT *, {_stamped_at("priority")} AS stamped_at
      FROM (SELECT queue_id, aging_us, v, clocks, created, flow_id, tag, weight, max_running, declared_weight,
        declared_max_running, elig, aging_us=0 AND elig=1 AND (was_eligible=0 OR is_head AND s1<>h1) AS is_stamped,
        greatest(0, {MAX_PRIORITY}-CASE WHEN is_head THEN s1 ELSE h1 END) AS priority,
        CASE WHEN is_head THEN s1 ELSE h1 END AS h1, CASE WHEN is_head THEN s2 ELSE h2 END AS h2,
        CASE WHEN is_head THEN seq ELSE hseq END AS hseq,
        CASE WHEN is_head THEN handler_id ELSE hhandler END AS hhandler
        FROM stored_partition WHERE is_head OR reconfigured OR elig<>was_eligible) f) f),
  written AS (INSERT INTO taskmq_flows(flow_id, queue_id, code, weight, max_running, declared_weight,
      declared_max_running, elig, tag, h1, h2, hseq, hhandler, k2, k3)
    SELECT flow_id, queue_id, %(code)s::text, weight, max_running, declared_weight, declared_max_running, elig, new_tag,
      h1, h2, hseq, hhandler,
      CASE WHEN aging_us>0 THEN h2 ELSE new_tag END, CASE WHEN aging_us>0 THEN hseq ELSE 0 END FROM changed
    ON CONFLICT (flow_id) DO UPDATE SET {STAMP} weight=excluded.weight, max_running=excluded.max_running,
      declared_weight=excluded.declared_weight, declared_max_running=excluded.declared_max_running, elig=excluded.elig,
      tag=excluded.tag, h1=excluded.h1, h2=excluded.h2, hseq=excluded.hseq, hhandler=excluded.hhandler,
      k2=excluded.k2, k3=excluded.k3),
  joined AS (UPDATE taskmq_queues q
    SET clocks=CASE WHEN p.is_stamped THEN {_with_number("q.clocks", "p.priority", "p.stamped_at")} ELSE q.clocks END,
      flows=q.flows+p.created::int, ulive=CASE WHEN q.flows>0 THEN q.ulive
        ELSE ({exists(f"taskmq_handlers h WHERE h.queue_id=q.queue_id AND {IN_LINE}")})::int END
    FROM changed p WHERE q.{is_locked_queue("(SELECT queue_id FROM changed WHERE created OR is_stamped)")}),"""
