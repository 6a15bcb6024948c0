"""Portable statements for workflow stages (policy/workflow.py).

Tasks outside workflows never use these statements. A database created before workflows existed may lack the table. Only
these statements then fail, with an error that says how to add it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, ClassVar

import msgspec

from taskmq.policy.workflow import Edge, Stage
from taskmq.state import UNKNOWN
from taskmq.transport.sql.constants import DUE, READY
from taskmq.transport.sql.rows import WaitingTask
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.fragments import in_namespace
from taskmq.transport.sql.statements.parked import ParkedStatements

COLUMNS = "first, last, size, waits, opens, root"
_OF = "namespace=:namespace AND workflow=:workflow"
STAGE_OF = f"SELECT {COLUMNS} FROM taskmq_stages WHERE {_OF} AND first<=:number ORDER BY first DESC LIMIT 1"
STAGES_AT = f"SELECT {COLUMNS} FROM taskmq_stages WHERE {_OF} AND first IN #firsts ORDER BY first"
STAGES = f"SELECT {COLUMNS} FROM taskmq_stages WHERE {_OF} AND first>=0 ORDER BY first"
STAGES_BETWEEN = f"""
SELECT {COLUMNS} FROM taskmq_stages WHERE {_OF} AND first=0 UNION ALL
SELECT {COLUMNS} FROM taskmq_stages WHERE {_OF} AND first>=:first AND first<=:last AND last<=:last
"""
STEPS_TO_OPEN = f"SELECT first, last FROM taskmq_stages WHERE {_OF} AND first<0 ORDER BY first DESC LIMIT 1"
ADD = f"""
INSERT INTO taskmq_stages(namespace, workflow, {COLUMNS}, look_at)
VALUES (:namespace, :workflow, :first, :last, :size, :waits, :opens, :root, :look_at)
"""
WRITE = f"UPDATE taskmq_stages SET size=:size, waits=:waits WHERE {_OF} AND first=:first"
SET_CHECK_TIME = f"UPDATE taskmq_stages SET look_at=:look_at WHERE {_OF} AND first=0"
ADVANCE_REVIEW = f"{SET_CHECK_TIME} AND look_at>:look_at"
STALE = """
SELECT workflow FROM taskmq_stages WHERE namespace=:namespace AND look_at IS NOT NULL AND look_at<=:now AND first=0
ORDER BY look_at LIMIT :limit
"""
DROP = f"DELETE FROM taskmq_stages WHERE {_OF} AND first IN #firsts"
FORGET = f"DELETE FROM taskmq_stages WHERE {_OF}"

_WAITING = "SELECT t.seq, t.id, t.state, t.lane, q.name FROM taskmq_tasks t JOIN taskmq_queues q USING (queue_id)"
_IN_WAIT = f"(t.state={DUE} AND t.due_at>={UNKNOWN} OR t.state={READY} AND t.retry_at>={UNKNOWN})"
WAITING = f"""
{_WAITING} WHERE t.id>=:first AND t.id<=:last AND t.state={DUE} AND t.due_at>={UNKNOWN} ORDER BY t.id LIMIT :limit
"""
ROOT = f"{_WAITING} WHERE t.id=:root AND {in_namespace('t')} AND {_IN_WAIT}"
_TIMES = ("due_at", "available_at", "retry_at", "expires_at", "deadline_at")
OPEN = f"""
UPDATE taskmq_tasks SET
  {", ".join(f"{name}=CASE WHEN {name}>={UNKNOWN} THEN {name}-{UNKNOWN}+:now ELSE {name} END" for name in _TIMES)}
WHERE seq IN #seqs AND state={DUE} AND due_at>={UNKNOWN}
"""
OPEN_IN_LINE = "UPDATE taskmq_tasks SET retry_at=:now WHERE seq=:seq"
WRITE_BODY = "UPDATE taskmq_tasks SET body=:body WHERE seq=:seq"
RELABEL = "UPDATE taskmq_tasks SET lane=:lane, handler_id=:handler_id, version=:version, body=:body WHERE seq=:seq"

_edges = msgspec.json.Decoder(tuple[Edge, ...]).decode


def stage(row: Sequence[Any]) -> Stage:
    """Build a stage from its columns."""
    first, last, size, waits, opens, root = row
    return Stage(first=first, last=last, size=size, waits=waits, opens=_edges(opens) if opens else (), root=root)


class StageStatements(ParkedStatements):
    """A session mixin for workflow stages."""

    dialect: ClassVar[Dialect]

    def stage_of(self, workflow: str, number: int) -> Stage | None:
        """Return a step's stage without locking it. Only its immutable fields are reliable."""
        rows = self.query(STAGE_OF, namespace=self.namespace, workflow=workflow, number=number)
        return stage(rows[0]) if rows else None

    def lock_stages(self, workflow: str, firsts: Iterable[int]) -> list[Stage]:
        """Lock, in order, and return the stages that begin with these steps."""
        parameters = {"namespace": self.namespace, "workflow": workflow, "firsts": sorted(set(firsts))}
        return [stage(row) for row in self.query(STAGES_AT + self.dialect.lock, **parameters)]

    def add_stages(self, workflow: str, stages: Iterable[Stage], look_at: int) -> None:
        """Insert stages."""
        for new in stages:
            opens = msgspec.json.encode(new.opens).decode() if new.opens else None
            values = {"first": new.first, "last": new.last, "size": new.size, "waits": new.waits}
            self.execute(
                ADD,
                namespace=self.namespace,
                workflow=workflow,
                **values,
                opens=opens,
                root=new.root,
                look_at=None if new.first else look_at,
            )

    def write_stages(self, workflow: str, stages: Iterable[Stage]) -> None:
        """Update the mutable fields of stages."""
        for changed_stage in stages:
            values = {"first": changed_stage.first, "size": changed_stage.size, "waits": changed_stage.waits}
            self.execute(WRITE, namespace=self.namespace, workflow=workflow, **values)

    def schedule_review(self, workflow: str, when: int) -> None:
        """Set the time of a workflow's next check."""
        self.execute(SET_CHECK_TIME, namespace=self.namespace, workflow=workflow, look_at=when)

    def advance_review(self, workflow: str, when: int) -> None:
        """Move the next check of a workflow forward to this time, unless it is earlier already."""
        self.execute(ADVANCE_REVIEW, namespace=self.namespace, workflow=workflow, look_at=when)

    def forget_workflow(self, workflow: str) -> None:
        """Delete the stages of a workflow."""
        self.execute(FORGET, workflow=workflow)

    # ── ranges of steps still to open, stored as stages with a negated ``first`` ──

    def left_to_open(self, workflow: str) -> tuple[int, int] | None:
        """Return a range of steps that are runnable but not yet opened."""
        rows = self.query(STEPS_TO_OPEN, namespace=self.namespace, workflow=workflow)
        return (-rows[0][0], rows[0][1]) if rows else None

    def leave_to_open(self, workflow: str, first: int, last: int) -> None:
        """Record a range of steps for a later transaction to open."""
        self.add_stages(workflow, [Stage(first=-first, last=last, size=0, waits=0)], 0)

    def take_to_open(self, workflow: str, first: int) -> None:
        """Remove a recorded range of steps that is about to be opened."""
        self.execute(DROP, namespace=self.namespace, workflow=workflow, firsts=[-first])

    # ── tasks ──

    def waiting_steps(self, first: str, last: str, limit: int) -> list[WaitingTask]:
        """Return the waiting steps in this range of ids, in order."""
        return [WaitingTask(*row) for row in self.query(WAITING, first=first, last=last, limit=limit)]

    def waiting_root(self, task_id: str) -> WaitingTask | None:
        """Return the task if it is waiting for its workflow to finish."""
        rows = self.query(ROOT, root=task_id, namespace=self.namespace)
        return WaitingTask(*rows[0]) if rows else None

    def open_tasks(self, seqs: Sequence[int], now: int) -> None:
        """Make waiting steps due, each after its own delay."""
        self.execute(OPEN, seqs=seqs, now=now)

    def open_in_line(self, seq: int, now: int) -> None:
        """Like ``open_tasks``, for a task that blocks an ordered partition from within its ready list."""
        self.execute(OPEN_IN_LINE, seq=seq, now=now)

    def write_body(self, seq: int, body: str) -> None:
        """Replace a task's body."""
        self.execute(WRITE_BODY, seq=seq, body=body)

    def relabel(self, seq: int, lane: int, handler_id: int, version: str | None, body: str) -> None:
        """Move a task to another version of its handler and that version's ready list, and replace its body."""
        self.execute(RELABEL, seq=seq, lane=lane, handler_id=handler_id, version=version, body=body)
