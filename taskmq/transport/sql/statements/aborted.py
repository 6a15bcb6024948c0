"""Statements for aborted tasks that are kept until a worker has reported them (transport/aborted.py)."""

from __future__ import annotations

from taskmq.transport.aborted import UNREPORTED
from taskmq.transport.sql.statements.fragments import in_namespace

TAGS = "SELECT seq, tags FROM taskmq_tasks WHERE seq IN #seqs"
# The queue is tested in subqueries, so that the planner uses the index of deletion times.
UNREPORTED_IDS = f"""
SELECT t.id FROM taskmq_history t WHERE t.delete_at>={UNREPORTED} AND {in_namespace("t")}
  AND (SELECT name FROM taskmq_queues m WHERE m.queue_id=t.queue_id) IN @queues
ORDER BY t.delete_at LIMIT :limit
"""
MARK_REPORTED = f"""
UPDATE taskmq_history SET delete_at=delete_at-{UNREPORTED}+finished_at WHERE id IN @ids AND delete_at>={UNREPORTED}
"""
