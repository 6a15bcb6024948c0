"""PostgreSQL's fast-path statements. The server itself checks the conditions in operations/fast_path.py."""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence

import msgspec

from taskmq.message import Message
from taskmq.transport.base import Reserve
from taskmq.transport.sql.constants import COUNT_READY, COUNT_RUNNING, COUNT_SCHEDULED, DUE, READY, RUNNING, SUCCEEDED
from taskmq.transport.sql.fast_session import Promise
from taskmq.transport.sql.operations.publish import plain_task
from taskmq.transport.sql.postgresql.dialect import COUNTS
from taskmq.transport.sql.postgresql.pipeline import Parameters, Sent
from taskmq.transport.sql.postgresql.statements import (
    CLAIMED,
    CLOCK,
    GONE,
    GUARD_SHARED,
    KEPT,
    columns,
    given_tasks,
    record_columns,
    records,
)
from taskmq.transport.sql.rows import ClaimedTask, PlainClaim, PlainSuccess, PlainTask, StageCount
from taskmq.transport.sql.statements.fragments import BLOCK, EXPIRY, LEASE, TASK, counted, first

_NOW = f"coalesce(%(now)s::bigint, {CLOCK})"
"""The server's time at the start of the statement, which is after any lock wait. Tests can override it."""
_RUNS = f"state+0={RUNNING}"
_MINE = (
    f" AND g.id||''=r.id AND g.epoch=r.epoch AND g.{_RUNS} AND g.code IS NULL AND g.limit_key IS NULL"
    " AND g.idem_key IS NULL AND g.queue_id = ANY(ARRAY("
    "SELECT queue_id FROM taskmq_queues WHERE namespace=%(namespace)s AND name = ANY(%(names)s)))"
)


def _succeed(condition: str = "", more: str = "") -> str:
    """Return the statement that records successes. ``more`` adds CTEs that use the deleted tasks in ``gone``."""
    return f"""
{given_tasks(records(PlainSuccess, "%(rows)s"), _MINE + condition)},
  gone AS (DELETE FROM taskmq_tasks t USING r WHERE t.ctid=r.place AND t.epoch=r.epoch AND t.{_RUNS}
    RETURNING {columns(*GONE, prefix="t.")}, r.started_ago, r.result AS r_result),
  counted AS (INSERT INTO taskmq_count_deltas AS c(handler_id, kind, priority, n, slot)
    SELECT handler_id, {COUNT_RUNNING}, priority, -count(*), %(slot)s FROM gone GROUP BY handler_id, priority
    ON CONFLICT (handler_id, kind, priority, slot) DO UPDATE SET n=c.n+excluded.n),
  kept AS (INSERT INTO taskmq_history({columns(*KEPT)},
      finished_at, started_at, state, attempts, attempt_log, delete_at, result)
    SELECT {columns(*KEPT)}, now, coalesce(now-started_ago, started_at), {SUCCEEDED}, attempts+1, attempt_log,
      now+coalesce(retention, %(keep)s), r_result FROM gone, (SELECT {_NOW} AS now) c WHERE coalesce(retention, 1)>0)
  {more}
SELECT seq FROM gone
"""


SUCCEED_PLAIN = _succeed()
"""If another transaction had locked and changed a task, the epoch and state check rejects it after the wait."""
_COUNTS = f"json_to_recordset(%(counts)s::json) AS w({record_columns(StageCount)})"
_STAGE = "s.namespace=%(namespace)s AND s.workflow=w.workflow AND s.first=w.first"
LOCK_STAGES = f"SELECT 1 FROM taskmq_stages s JOIN {_COUNTS} ON {_STAGE} ORDER BY s.workflow, s.first FOR UPDATE OF s"
SUCCEED_STEPS = _succeed(
    f" AND NOT EXISTS (SELECT 1 FROM {_COUNTS} LEFT JOIN taskmq_stages s ON {_STAGE}"
    " WHERE coalesce(s.waits, 0)<=w.each*w.steps)",
    f""", told AS (UPDATE taskmq_stages s SET waits=s.waits-w.each*ended.n
    FROM {_COUNTS} JOIN (SELECT left(id, 26) AS workflow, count(*) AS n FROM gone GROUP BY 1) ended USING (workflow)
    WHERE {_STAGE})""",
)
"""Runs after LOCK_STAGES, and only if every stage still waits for other steps, so that no step becomes due."""
CLAIM_PLAIN = f"""
WITH
  -- the queue, if it is plain; room: how many tasks max_running leaves
  queue AS MATERIALIZED (SELECT queue_id, aging_us, lease_us, {first(TASK)} AS due_at, {first(LEASE)} AS lease_end,
    {first(EXPIRY)} AS expire_at, {_NOW} AS now, CASE WHEN max_running IS NULL THEN %(limit)s
      ELSE least(%(limit)s, greatest(0, max_running-{counted(COUNT_RUNNING, tables=COUNTS)})) END AS room
  FROM taskmq_queues q WHERE namespace=%(namespace)s AND name=%(name)s
    AND paused=0 AND flows=0 AND limited=0 AND rate IS NULL),
  -- the same if nothing is due in it
  idle AS MATERIALIZED (SELECT * FROM queue WHERE coalesce(least(due_at, lease_end, expire_at)>now, true)),
  -- the first tasks of all handlers' lines
  picked AS MATERIALIZED (SELECT first.*, row_number() OVER ()-1 AS place FROM (SELECT line.* FROM idle
      JOIN taskmq_handlers h USING (queue_id) CROSS JOIN LATERAL (SELECT t.ctid AS tid, s1, s2, seq FROM taskmq_tasks t
        WHERE t.lane=-h.handler_id AND t.state={READY} ORDER BY s1, s2, seq LIMIT %(limit)s) line
    ORDER BY s1, s2, seq LIMIT (SELECT room FROM idle)) first),
  claimed AS (UPDATE taskmq_tasks t SET state={RUNNING}, due_at=(SELECT now+coalesce(lease_us, %(lease)s) FROM idle),
    epoch=epoch+1, worker=%(worker)s, batch=%(batch)s, position=picked.place, started=0, run_lane=NULL, progress=NULL
    FROM picked WHERE t.ctid=picked.tid RETURNING picked.place, {columns(*CLAIMED, prefix="t.")}),
  counted AS (INSERT INTO taskmq_counts AS k(handler_id, kind, priority, n)
    SELECT handler_id, v.kind, priority, sum(v.more) FROM claimed
    CROSS JOIN (VALUES ({COUNT_READY}, -1), ({COUNT_RUNNING}, 1)) v(kind, more) GROUP BY handler_id, v.kind, priority
    ON CONFLICT (handler_id, kind, priority) DO UPDATE SET n=k.n+excluded.n),
  served AS (UPDATE taskmq_queues SET served=served+(SELECT count(*) FROM claimed)
    WHERE queue_id=(SELECT queue_id FROM idle) AND EXISTS (SELECT 1 FROM claimed))
SELECT idle.now, idle.aging_us, idle.lease_us, idle.due_at, idle.lease_end, claimed.*
FROM idle LEFT JOIN claimed ON true
"""

_PLAIN = PlainTask.__struct_fields__


def _resolved(name: str) -> str:
    """Return the expression that resolves one of PlainTask's times."""
    return f"CASE WHEN r.{name}<=0 THEN now-r.{name} ELSE r.{name} END"


_TIMES = {
    "available_at": f"greatest(now, {_resolved('available_at')})",
    "expires_at": f"least({_resolved('expires_at')}, {_resolved('deadline_at')})",
    "deadline_at": _resolved("deadline_at"),
}
_RESOLVED = ", ".join(f"{_TIMES[name]} AS {name}" if name in _TIMES else f"r.{name}" for name in _PLAIN)
_KEPT = ("id", "priority", "available_at", "max_attempts", "body", "handler", *_PLAIN[8:])
PUBLISH_PLAIN = f"""
WITH
  -- r: the messages as they came
  r AS MATERIALIZED (SELECT * FROM ROWS FROM (json_to_recordset(%(rows)s::json) AS ({record_columns(PlainTask)}))
    WITH ORDINALITY AS r({columns(*_PLAIN, "n")})),
  -- the queues that may be entered without their lock
  open AS MATERIALIZED (SELECT queue_id, name, aging_us, {_NOW} AS now FROM taskmq_queues q
    WHERE namespace=%(namespace)s AND name = ANY(%(names)s) AND max_queued IS NULL AND (flows=0 OR ulive=1)
      AND coalesce(least({first(TASK)}, {first(BLOCK)})>{_NOW}, true)),
  task AS MATERIALIZED (SELECT {_RESOLVED}, r.n, open.queue_id, open.aging_us, h.handler_id, now,
      coalesce({_resolved("available_at")}<=now, true) AS ready FROM r
    JOIN open ON open.name=r.queue CROSS JOIN LATERAL (SELECT handler_id FROM taskmq_handlers h
      WHERE h.queue_id=open.queue_id AND h.name=r.handler AND h.version=r.version AND h.keyed=0 LIMIT 1) h),
  -- one row if all of them can be stored, else none
  fits AS MATERIALIZED (SELECT 1 WHERE
    (SELECT count(*) FROM task WHERE code IS NULL OR NOT ready)=(SELECT count(*) FROM r)
    AND NOT EXISTS (SELECT 1 FROM taskmq_tasks WHERE id = ANY(%(ids)s))
    AND NOT EXISTS (SELECT 1 FROM taskmq_history WHERE id = ANY(%(ids)s))),
  stored AS (INSERT INTO taskmq_tasks(seq, {columns(*_KEPT)}, queue_id, aging_us, handler_id, version, created_at,
      state, lane, due_at)
    SELECT nextval('taskmq_seq'), {columns(*_KEPT)}, queue_id, aging_us, handler_id, nullif(version, ''), now,
      CASE WHEN ready THEN {READY} ELSE {DUE} END, CASE WHEN ready THEN -handler_id END,
      CASE WHEN NOT ready THEN available_at END
    FROM (SELECT * FROM task WHERE EXISTS (SELECT 1 FROM fits) ORDER BY n) t RETURNING handler_id, state, priority),
  counted AS (INSERT INTO taskmq_count_deltas AS c(handler_id, kind, priority, n, slot)
    SELECT handler_id, CASE state WHEN {READY} THEN {COUNT_READY} ELSE {COUNT_SCHEDULED} END, priority, count(*),
      %(slot)s FROM stored GROUP BY 1, 2, 3
    ON CONFLICT (handler_id, kind, priority, slot) DO UPDATE SET n=c.n+excluded.n)
SELECT count(*) FROM stored
"""


class PlainStatements:
    """A session mixin for the fast path."""

    namespace: str
    slots: Sequence[int]
    held: int | None
    """Replaces the server's time in tests."""

    def _later(self, statement: str, parameters: Parameters = ()) -> Sent:
        raise NotImplementedError

    def publish_plain(self, messages: Sequence[Message]) -> Promise[bool]:
        rows = [plain_task(message) for message in messages]
        names = sorted({row.queue for row in rows})
        self._later(GUARD_SHARED, ([f"{self.namespace}:{name}" for name in names],))
        parameters = {
            "rows": msgspec.json.encode(rows).decode(),
            "namespace": self.namespace,
            "names": names,
            "ids": [row.id for row in rows],
            "now": self.held,
            "slot": random.choice(self.slots),
        }
        stored = self._later(PUBLISH_PLAIN, parameters)
        return lambda: bool(stored.rows[0][0])

    def succeed_plain(
        self, rows: Sequence[PlainSuccess], queues: Collection[str], keep: int, counts: Sequence[StageCount] = ()
    ) -> Promise[set[int]]:
        if not rows:
            return set
        parameters = {
            "rows": msgspec.json.encode(rows).decode(),
            "namespace": self.namespace,
            "names": list(queues),
            "slot": random.choice(self.slots),
            "now": self.held,
            "keep": keep,
        }
        if counts:
            parameters["counts"] = msgspec.json.encode(counts).decode()
            self._later(LOCK_STAGES, {"namespace": self.namespace, "counts": parameters["counts"]})
        gone = self._later(SUCCEED_STEPS if counts else SUCCEED_PLAIN, parameters)
        return lambda: {row[0] for row in gone.rows}

    def claim_plain(self, claim: Reserve, batch: int) -> Promise[PlainClaim | None]:
        parameters = {
            "namespace": self.namespace,
            "name": claim.queues[0],
            "limit": claim.limit,
            "worker": claim.worker,
            "lease": claim.lease,
            "batch": batch,
            "now": self.held,
        }
        sent = self._later(CLAIM_PLAIN, parameters)

        def answer() -> PlainClaim | None:
            rows = sent.rows
            if not rows:
                return None
            rows.sort(key=lambda row: row[5])  # by position in the claim
            tasks = [ClaimedTask(*row[6:]) for row in rows if row[5] is not None]
            return PlainClaim(tasks, *rows[0][:5])

        return answer
