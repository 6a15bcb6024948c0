"""The parts with which plain_enqueue.py stores a task that changes its queue's serving order, in one round trip.

They are ports of ``QueueState.partition_for``, ``enter`` and ``update_eligibility`` for one new task in a queue without
limits. The comparison of random programs with the memory store keeps both versions in step.

The fragments are CTEs that follow ``target``, the row with the task's queue and sort key (``s1``, ``s2``, ``seq``). A
partition with a claimable task (``elig``) *joins* the serving order. In a strict queue, the join counter ``j`` then
becomes ``max(j + 1, v)``, where ``v`` is the queue's virtual time, and the partition's ``tag`` is raised to at least
that value (policy/partition_fairness.py). ``ulive`` and ``utag`` are the same for the unpartitioned tasks. ``h1``,
``h2`` and ``hseq`` are the sort key of a partition's first task. A code that starts with "!" means an ordered
partition.
"""

from __future__ import annotations

from taskmq._utils.validation import MAX_PRIORITY
from taskmq.transport.sql.statements.fragments import IN_LINE, exists

LOCK_FOR_TURN = """
SELECT set_config('taskmq.locked_queue', queue_id::text, true) FROM (SELECT queue_id FROM taskmq_queues
  WHERE namespace=%(namespace)s AND name=%(name)s
    AND NOT EXISTS (SELECT FROM taskmq_tasks WHERE id=%(id)s) FOR UPDATE) q
"""
"""Locks the queue, unless an earlier statement has stored the task without the lock."""
IS_LOCKED = "queue_id::text=current_setting('taskmq.locked_queue', true)"
"""False for a queue that another session has created since LOCK_FOR_TURN."""
SORT_KEY = f""", nextval('taskmq_seq') AS seq, CASE WHEN aging_us>0 THEN {{priority}} ELSE 0 END AS s2,
    CASE WHEN aging_us>0 THEN now-{{priority}}*aging_us ELSE {MAX_PRIORITY}-{{priority}} END AS s1"""
UNPARTITIONED_TURN = """
  joined AS (UPDATE taskmq_queues q SET ulive=1, j=CASE WHEN q.aging_us=0 THEN greatest(q.j+1, q.v) ELSE q.j END,
    utag=CASE WHEN q.aging_us=0 THEN greatest(q.utag, q.j+1, q.v) ELSE q.utag END
    WHERE q.queue_id=(SELECT queue_id FROM target WHERE flows>0 AND ulive=0)),"""
PARTITION_TURN = f"""
  -- the partition as it is stored, or as a new one
  stored_partition AS MATERIALIZED (SELECT t.*, f.flow_id IS NULL AS created, coalesce(f.flow_id, t.seq) AS flow_id,
      coalesce(f.elig, 0) AS was_eligible, coalesce(f.tag, 0) AS tag, f.h1, f.h2, f.hseq, f.hhandler,
      coalesce(%(pweight)s::bigint, f.weight, 1) AS weight, coalesce(%(pmax)s::bigint, f.max_running) AS max_running,
      coalesce(%(pweight)s::bigint<>f.weight, false)
        OR %(pmax)s::bigint IS NOT NULL AND %(pmax)s::bigint IS DISTINCT FROM f.max_running AS reconfigured,
      f.h1 IS NULL OR (t.s1, t.s2, t.seq)<(f.h1, f.h2, f.hseq) AS is_head,
      (f.blocked_until IS NULL AND f.held_by IS NULL AND coalesce(f.paused, 0)=0 AND coalesce(f.n_run<
        least(CASE WHEN left(f.code, 1)='!' THEN 1 END, coalesce(%(pmax)s::bigint, f.max_running)), true))::int AS elig
    FROM target t LEFT JOIN LATERAL (SELECT * FROM taskmq_flows
      WHERE queue_id=t.queue_id AND code=%(code)s::text LIMIT 1) f ON true),
  -- its new state, if the task changes it
  changed AS MATERIALIZED (SELECT *, CASE WHEN joins THEN greatest(tag, j+1, v) ELSE tag END AS new_tag
    FROM (SELECT queue_id, aging_us, v, j, created, flow_id, tag, weight, max_running, elig,
      elig>was_eligible AND aging_us=0 AS joins, CASE WHEN is_head THEN s1 ELSE h1 END AS h1,
      CASE WHEN is_head THEN s2 ELSE h2 END AS h2, CASE WHEN is_head THEN seq ELSE hseq END AS hseq,
      CASE WHEN is_head THEN handler_id ELSE hhandler END AS hhandler
      FROM stored_partition WHERE is_head OR reconfigured OR elig<>was_eligible) f),
  written AS (INSERT INTO taskmq_flows(flow_id, queue_id, code, weight, max_running, elig, tag, h1, h2, hseq, hhandler,
      k2, k3)
    SELECT flow_id, queue_id, %(code)s::text, weight, max_running, elig, new_tag, h1, h2, hseq, hhandler,
      CASE WHEN aging_us>0 THEN h2 ELSE new_tag END, CASE WHEN aging_us>0 THEN hseq ELSE 0 END FROM changed
    ON CONFLICT (flow_id) DO UPDATE SET weight=excluded.weight, max_running=excluded.max_running, elig=excluded.elig,
      tag=excluded.tag, h1=excluded.h1, h2=excluded.h2, hseq=excluded.hseq, hhandler=excluded.hhandler,
      k2=excluded.k2, k3=excluded.k3),
  joined AS (UPDATE taskmq_queues q SET j=CASE WHEN p.joins THEN greatest(q.j+1, q.v) ELSE q.j END,
      flows=q.flows+p.created::int, ulive=CASE WHEN q.flows>0 THEN q.ulive
        ELSE ({exists(f"taskmq_handlers h WHERE h.queue_id=q.queue_id AND {IN_LINE}")})::int END
    FROM changed p WHERE q.queue_id=(SELECT queue_id FROM changed WHERE created OR joins)),"""
