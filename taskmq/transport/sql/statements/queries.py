"""Read-only queries in portable SQL. They never wait for a writer, and operations do not rely on them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from operator import itemgetter
from typing import Any

from taskmq.policy.workflow import Stage
from taskmq.state import TaskState
from taskmq.transport.base import MAX_COUNTED, Find, LimitInfo, Line, Order, PartitionInfo, QueueStats
from taskmq.transport.server_store import Keyed
from taskmq.transport.sql.constants import COUNT_DEAD, DUE, IMMEDIATELY, READY, RUNNING
from taskmq.transport.sql.rows import Due, RateRow, Row
from taskmq.transport.sql.statements import due
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.fragments import IN_LINE, JOIN_HANDLERS, TASK, any_due, exists
from taskmq.transport.sql.statements.listing import Listings
from taskmq.transport.sql.statements.parked import OPENS_AT, SPENT
from taskmq.transport.sql.statements.search import BY_ID, HISTORY, TASKS, as_rows, find
from taskmq.transport.sql.statements.stats import OVERDUE, RETRY_IN_LINE, RETRY_OVERDUE, Counts, queue_stats
from taskmq.transport.sql.statements.workflows import STAGES, STAGES_BETWEEN, STALE, stage


def _without(text: str, *columns: str) -> str:
    for name in columns:
        text = text.replace(f"t.{name}", f"NULL AS {name}")
    return text


_OF_SEQS, _OF_IDS = " WHERE t.seq IN #refs", " WHERE t.id IN @refs"
_LISTED = {
    (False, False): TASKS + _OF_SEQS,
    (False, True): HISTORY + _OF_IDS,
    (True, False): _without(TASKS, "body") + _OF_SEQS,  # the last attempt's error is in the log
    (True, True): _without(HISTORY, "body", "result", "traceback", "attempt_log") + _OF_IDS,
}
"""The query for a listing's tasks, keyed by (brief, finished)."""


def _counts(table: str, queue_filter: str) -> str:
    return f"""SELECT h.queue_id, kind, priority, sum(n) FROM taskmq_queues q {JOIN_HANDLERS}
  JOIN {table} c LOOKUP c.handler_id=h.handler_id
  WHERE q.namespace=:namespace{queue_filter} GROUP BY 1, 2, 3"""


def _by_handler(table: str, queue_filter: str) -> str:
    return f"""SELECT h.queue_id, h.name, sum(n) FROM taskmq_queues q {JOIN_HANDLERS}
  JOIN {table} c LOOKUP c.handler_id=h.handler_id
  WHERE q.namespace=:namespace{queue_filter} AND kind<{COUNT_DEAD} GROUP BY 1, 2"""


# The stored counts follow the stored state. Two kinds of task are therefore counted separately, each from a dedicated
# index: due tasks that are not promoted yet, and tasks in a ready list whose retry delay has not ended.
_OVERDUE = f"taskmq_tasks t ALONG ix_taskmq_tasks_due WHERE t.state={DUE} AND t.due_at<=:now"
_IN_LINE_TO_RETRY = f"""taskmq_tasks t ALONG ix_taskmq_tasks_retry
WHERE t.retry_at IS NOT NULL AND t.state={READY} AND t.retry_at>:now"""


def _misplaced_queues(queue_filter: str) -> str:
    """Return a query for the queues that have such tasks."""
    has = exists("{} AND t.queue_id=q.queue_id")
    condition = f"({has.format(_OVERDUE)} OR {has.format(_IN_LINE_TO_RETRY)})"
    return f"SELECT q.queue_id FROM taskmq_queues q WHERE q.namespace=:namespace{queue_filter} AND {condition}"


def _count_query(kind: str, which: str, index: int) -> str:
    sample = f"SELECT queue_id, lane, priority FROM {which} AND t.queue_id=:queue{index} LIMIT :most"
    return f"SELECT queue_id, {kind} AS kind, priority, count(*) AS n FROM ({sample}) s GROUP BY 1, 2, 3"


QUEUES_PER_COUNT = 10
"""Number of queues whose misplaced tasks one statement counts."""
COUNT_MISPLACED = " UNION ALL ".join(
    _count_query(kind, which, index)
    for index in range(QUEUES_PER_COUNT)
    for kind, which in (
        (f"CASE WHEN lane IS NULL THEN {OVERDUE} ELSE {RETRY_OVERDUE} END", _OVERDUE),
        (f"{RETRY_IN_LINE}", _IN_LINE_TO_RETRY),
    )
)


# Select the first task of each priority in each ready list and serving order. An aging queue has only one of each. The
# task rows are not joined, because PostgreSQL would scan all tasks if its statistics showed an empty table.
def _next_in_turn(queue_filter: str) -> str:
    return f"""
WITH RECURSIVE
wanted AS (SELECT q.queue_id, q.aging_us FROM taskmq_queues q WHERE q.namespace=:namespace{queue_filter}),
levels(s1) AS (SELECT 0 UNION ALL SELECT s1+1 FROM levels WHERE s1<9),
heads(queue_id, seq) AS (
  SELECT w.queue_id, (SELECT t.seq FROM taskmq_tasks t WHERE t.lane=-h.handler_id AND t.state={READY}
    AND t.s1=levels.s1 ORDER BY t.s1, t.s2, t.seq LIMIT 1)
  FROM wanted w JOIN taskmq_handlers h LOOKUP h.queue_id=w.queue_id CROSS JOIN levels WHERE w.aging_us=0
  UNION ALL
  SELECT w.queue_id, (SELECT f.hseq FROM taskmq_flows f WHERE f.queue_id=w.queue_id AND f.elig=1 AND f.h1=levels.s1
    ORDER BY f.h1, f.k2, f.k3, f.code LIMIT 1) FROM wanted w CROSS JOIN levels WHERE w.aging_us=0
  UNION ALL
  SELECT w.queue_id, (SELECT t.seq FROM taskmq_tasks t WHERE t.lane=-h.handler_id AND t.state={READY}
    ORDER BY t.s1, t.s2, t.seq LIMIT 1)
  FROM wanted w JOIN taskmq_handlers h LOOKUP h.queue_id=w.queue_id WHERE w.aging_us>0
  UNION ALL
  SELECT w.queue_id, (SELECT f.hseq FROM taskmq_flows f WHERE f.queue_id=w.queue_id AND f.elig=1
    ORDER BY f.h1, f.k2, f.k3, f.code LIMIT 1) FROM wanted w WHERE w.aging_us>0)
SELECT queue_id, (SELECT t.priority FROM taskmq_tasks t WHERE t.seq=heads.seq),
  (SELECT coalesce(t.retry_at, t.available_at) FROM taskmq_tasks t WHERE t.seq=heads.seq)
FROM heads WHERE seq IS NOT NULL
"""


def _overdue_since(queue_filter: str) -> str:
    """Select queue, priority and due time of tasks that the next claim would make ready (memory/records.py)."""
    task = f"FROM {_OVERDUE} AND t.queue_id=q.queue_id ORDER BY t.due_at, t.seq LIMIT 1"
    since = f"CASE WHEN t.due_at={IMMEDIATELY} THEN t.available_at ELSE t.due_at END"
    block = """FROM taskmq_flows f WHERE f.queue_id=q.queue_id AND f.blocked_until IS NOT NULL AND f.blocked_until<=:now
  ORDER BY f.blocked_until, f.blocked_seq LIMIT 1"""
    head = (
        f"SELECT t.priority FROM taskmq_tasks t WHERE t.lane=f.flow_id AND t.state={READY} ORDER BY t.s1, t.s2, t.seq"
    )
    queues = f"q.namespace=:namespace{queue_filter}"
    return f"""
SELECT q.queue_id, (SELECT t.priority {task}), (SELECT {since} {task}) FROM taskmq_queues q WHERE {queues}
UNION ALL
SELECT q.queue_id, (SELECT ({head} LIMIT 1) {block}), (SELECT f.blocked_until {block})
FROM taskmq_queues q WHERE {queues}
UNION ALL
SELECT t.queue_id, t.priority, min(t.due_at) FROM taskmq_queues q
JOIN taskmq_tasks t LOOKUP (t.queue_id=q.queue_id AND t.state={RUNNING} AND t.due_at<=:now)
WHERE {queues} GROUP BY 1, 2
"""


def _queues(queue_filter: str) -> str:
    return f"""
SELECT q.queue_id, name, config, paused, served, flows, CASE WHEN open_at>:now THEN open_at END
FROM taskmq_queues q WHERE q.namespace=:namespace{queue_filter} ORDER BY name
"""


QUEUE_NAMES = "SELECT name FROM taskmq_queues WHERE namespace=:namespace ORDER BY name"
QUEUES_WITH = f"""
SELECT q.name FROM taskmq_queues q {JOIN_HANDLERS}
WHERE q.namespace=:namespace AND h.name=:handler AND ({IN_LINE} OR {any_due(TASK)})
"""
LIMITS = """
SELECT limit_key, running, (SELECT coalesce(sum(parked), 0) FROM taskmq_parked p
  WHERE p.namespace=l.namespace AND p.limit_key=l.limit_key)
FROM taskmq_limits l WHERE namespace=:namespace{wanted} ORDER BY limit_key
"""
BOOKED = """
SELECT limit_key, n, moment, handler_id, terms, opens_at FROM taskmq_rates
WHERE namespace=:namespace AND n>=0 AND moment>:now{wanted}
"""
KEYED = """
SELECT idem_key, task_id, digest FROM taskmq_keys k JOIN taskmq_queues q USING (queue_id)
WHERE q.namespace=:namespace AND q.name=:queue AND idem_key IN @keys AND (expires_at IS NULL OR expires_at>:now)
"""


HANDLERS = f"""
SELECT h.handler_id, h.name, h.version FROM taskmq_queues q {JOIN_HANDLERS}
WHERE q.namespace=:namespace AND q.name IN @names
"""


def tasks_by_id(query: Callable[..., Sequence[Sequence[Any]]], task_ids: Sequence[str]) -> list[Row]:
    """Return the tasks with these ids, finished or not. The history is read only if some are not found otherwise."""
    rows = as_rows(query(TASKS + BY_ID, ids=task_ids))
    return rows if len(rows) == len(task_ids) else rows + as_rows(query(HISTORY + BY_ID, ids=task_ids))


class Queries:
    """Reads committed data on one connection, without locks. ``run`` takes a statement in the engine's syntax."""

    def __init__(
        self, run: Callable[[str, dict[str, Any]], Sequence[Sequence[Any]]], dialect: Dialect, namespace: str
    ) -> None:
        self._run = run
        self.dialect = dialect
        self._namespace = namespace

    def query(self, statement: str, /, **parameters: Any) -> Sequence[Sequence[Any]]:
        """Run portable SQL, in which ``:namespace`` is always defined, and return all rows."""
        values = self.dialect.values({"namespace": self._namespace, **parameters})
        return self._run(self.dialect.text(statement), values)

    def _dicts(self, statement: str, **parameters: Any) -> list[Row]:
        return as_rows(self.query(statement, **parameters))

    def by_id(self, task_ids: Sequence[str]) -> list[Row]:
        """Return the tasks with these ids, finished or not."""
        return tasks_by_id(self.query, task_ids) if task_ids else []

    def find(self, params: Find, now: int) -> tuple[list[Row], str | None]:
        """Return one page of tasks and its cursor."""
        return find(self.query, self.dialect, params, now)

    def held_by(self, worker: str) -> list[Row]:
        """Return the tasks that a worker or session holds, in the format of ``by_id``."""
        return self._dicts(
            f"{TASKS} WHERE q.namespace=:namespace AND t.state={RUNNING} AND t.worker=:worker", worker=worker
        )

    def keyed(self, queue: str, keys: Sequence[str], now: int) -> dict[str, Keyed]:
        """Return the holders of these idempotency keys."""
        rows = self.query(self.dialect.keyed or KEYED, queue=queue, keys=keys, now=now) if keys else ()
        return {key: Keyed(task_id, digest) for key, task_id, digest in rows}

    def handler_ids(self, queues: Sequence[str], pairs: Collection[tuple[str, str]]) -> list[int]:
        """Return the ids of these (handler, version) pairs in these queues."""
        rows = self.query(HANDLERS, names=queues)
        return [handler_id for handler_id, name, version in rows if (name, version) in pairs]

    def queues_with(self, handler: str, now: int) -> list[str]:
        """Return the queues in which a task of this handler is ready or may be due."""
        return [row[0] for row in self.query(QUEUES_WITH, handler=handler, now=now)]

    def queue_names(self) -> list[str]:
        """Return the sorted names of all queues."""
        return [row[0] for row in self.query(QUEUE_NAMES)]

    def stats(self, queues: Sequence[str], now: int) -> list[QueueStats]:
        """Return statistics for the named queues, or for all queues, ordered by name."""
        queue_filter = " AND q.name IN @names" if queues else ""
        names: dict[str, Any] = {"names": queues} if queues else {}
        counts: dict[int, Counts] = {}
        handlers: dict[int, dict[str, int]] = {}
        for table in self.dialect.counts:
            for queue_id, kind, priority, count in self.query(_counts(table, queue_filter), **names):
                _add(counts.setdefault(queue_id, {}), (kind, priority), count)
            for queue_id, name, count in self.query(_by_handler(table, queue_filter), **names):
                _add(handlers.setdefault(queue_id, {}), name, count)
        misplaced = [row[0] for row in self.query(_misplaced_queues(queue_filter), now=now, **names)]
        for at in range(0, len(misplaced), QUEUES_PER_COUNT):
            chunk = misplaced[at : at + QUEUES_PER_COUNT]
            chunk += [0] * (
                QUEUES_PER_COUNT - len(chunk)
            )  # pad with an unused id so that the statement text is constant
            queue_parameters = {f"queue{index}": queue_id for index, queue_id in enumerate(chunk)}
            for queue_id, kind, priority, count in self.query(
                COUNT_MISPLACED, now=now, most=MAX_COUNTED, **queue_parameters
            ):
                _add(counts.setdefault(queue_id, {}), (kind, priority), count)
        oldest: dict[int, dict[int, int]] = {}
        waiting = [
            *self.query(_next_in_turn(queue_filter), **names),
            *self.query(_overdue_since(queue_filter), now=now, **names),
        ]
        for queue_id, priority, since in waiting:
            if priority is not None and since is not None:
                ages = oldest.setdefault(queue_id, {})
                ages[priority] = max(now - since, ages.get(priority, 0))
        return [
            queue_stats(row, counts.get(row[0], {}), handlers.get(row[0], {}), oldest.get(row[0], {}))
            for row in self.query(_queues(queue_filter), now=now, **names)
        ]

    def line(self, params: Line, now: int) -> tuple[list[Row], str | None]:
        """Return one page of a queue's tasks in one state, and its cursor."""
        refs, after = Listings(self.query, self.dialect, params.queue).line(params, now)
        if not refs:
            return [], after
        ended = params.state is TaskState.FAILED
        text = _LISTED[params.brief, ended]
        rows_by_ref = {row["id" if ended else "seq"]: row for row in self._dicts(text, refs=refs)}
        return [rows_by_ref[ref] for ref in refs if ref in rows_by_ref], after

    def partitions(
        self,
        queue: str,
        codes: Sequence[str],
        stopped: bool,
        after: str | None = None,
        limit: int | None = None,
        by: Order = "code",
    ) -> list[PartitionInfo]:
        """Return the live partitions, or only those in ``codes``, ordered by code or turn."""
        listings = Listings(self.query, self.dialect, queue)
        return list(listings.partitions(codes, stopped, after, limit, by))

    def limits(self, keys: Sequence[str]) -> list[LimitInfo]:
        """Return the limit keys that have running or parked tasks, or only ``keys``."""
        key_filter, parameters = (" AND limit_key IN @keys", {"keys": keys}) if keys else ("", {})
        rows = self.query(LIMITS.format(wanted=key_filter), **parameters)
        return [LimitInfo(key=key, running=running, parked=int(parked)) for key, running, parked in rows]

    def booked(self, keys: Sequence[str], now: int) -> list[RateRow]:
        """Return the bookings and windows that have not ended, of these keys or of all."""
        key_filter, parameters = (" AND limit_key IN @keys", {"keys": keys}) if keys else ("", {})
        return [RateRow(*row) for row in self.query(BOOKED.format(wanted=key_filter), now=now, **parameters)]

    def next_token(self, queues: Sequence[str]) -> int | None:
        """Return when the next rate token becomes available for a parked task of these queues."""
        opens_at: int | None = self.query(OPENS_AT, names=queues)[0][0]
        return opens_at

    def spent(self, now: int, limit: int) -> list[str]:
        """Return keys whose rate tokens are all replenished."""
        return [row[0] for row in self.query(SPENT, now=now, limit=limit)]

    def stages(self, workflow: str) -> list[Stage]:
        """Return the stages of a workflow, the root's first."""
        return [stage(row) for row in self.query(STAGES, workflow=workflow)]

    def stages_between(self, workflow: str, first: int, last: int) -> list[Stage]:
        """Return the root's stage and the stages in this range of steps, in order."""
        rows = self.query(STAGES_BETWEEN, workflow=workflow, first=first, last=last)
        return sorted(map(stage, rows), key=lambda stored_stage: stored_stage.first)

    def stale_workflows(self, now: int, limit: int) -> list[str]:
        """Return workflows that are due for a check."""
        return [row[0] for row in self.query(STALE, now=now, limit=limit)]

    def due_places(self, kind: str, now: int) -> list[str]:
        """Return the namespaces, across the whole database, that the query ``kind`` of ``due.PLACES`` finds."""
        return [
            row[0]
            for row in self.query(due.BY_STEPS.get(kind, kind) if self.dialect.supports_skip_scan else kind, now=now)
        ]

    def due(self, now: int, after: str) -> Due:
        """Return the pending maintenance work. ``after`` is the ``last`` of the previous result."""
        last = ""
        if self.dialect.supports_skip_scan:
            many = len(self.query(due.SOME_QUEUES, few=due.FEW_QUEUES)) == due.FEW_QUEUES
            queues = self.query(due.QUEUES_BY_STEPS if many else due.QUEUES, now=now)
        else:
            queues = self.query(due.QUEUES_OF_ROUND, now=now, after=after, round=due.QUEUES_PER_ROUND)
            for (name,) in self.query(due.END_OF_ROUND, after=after, others=due.QUEUES_PER_ROUND - 1):
                last = name
        records = due.RECORDS + (due.DELTAS if len(self.dialect.counts) > 1 else "")
        names = [name for _, name in sorted(queues, key=itemgetter(0))]
        return Due(names, bool(self.query(records, now=now)[0][0]), last)


def _add(totals: dict[Any, int], at: Any, count: Any) -> None:
    totals[at] = totals.get(at, 0) + int(count)
