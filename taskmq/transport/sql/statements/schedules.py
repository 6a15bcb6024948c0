"""Portable statements for schedules."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from taskmq.transport.scheduling import ScheduleRow
from taskmq.transport.sql.statements.dialect import Dialect

COLUMNS = "name, queue, revision, due_at, versions, body"
"""The columns in the order of ScheduleRow's fields. ``body`` holds its ``state``."""
_OF = "WHERE namespace=:namespace AND name"
REVISIONS = f"SELECT name, revision FROM taskmq_schedules {_OF} IN @names ORDER BY name"
ADD = f"""
INSERT INTO taskmq_schedules(namespace, {COLUMNS})
VALUES (:namespace, :name, :queue, :revision, :due_at, :versions, :body)
"""
NEW = f"{ADD} ON CONFLICT DO NOTHING"
NEW_MYSQL = f"{ADD} ON DUPLICATE KEY UPDATE name=taskmq_schedules.name"
WRITE = f"UPDATE taskmq_schedules SET queue=:queue, revision=:revision, due_at=:due_at, body=:body {_OF}=:name"
WRITE_VERSIONS = f"UPDATE taskmq_schedules SET versions=:versions {_OF}=:name"
DELETE = f"DELETE FROM taskmq_schedules {_OF}=:name"
FLUSH = "DELETE FROM taskmq_schedules WHERE namespace=:namespace"

ALL = f"SELECT {COLUMNS} FROM taskmq_schedules WHERE namespace=:namespace ORDER BY name"
NAMES = "SELECT name FROM taskmq_schedules WHERE namespace=:namespace ORDER BY name"
BY_NAMES = f"SELECT {COLUMNS} FROM taskmq_schedules {_OF} IN @names ORDER BY name"
_DUE = "taskmq_schedules WHERE namespace=:namespace AND due_at"
ENDS = f"SELECT (SELECT min(due_at) FROM {_DUE} IS NOT NULL), (SELECT max(due_at) FROM {_DUE} IS NOT NULL)"
NEXT = f"SELECT min(due_at) FROM {_DUE}>:now"
DUE = f"SELECT {COLUMNS} FROM {_DUE}<=:until ORDER BY due_at LIMIT :limit"
FAR = f"SELECT {COLUMNS} FROM {_DUE}>:far ORDER BY due_at DESC LIMIT :limit"


class ScheduleStatements:
    """A session mixin for schedules."""

    namespace: str
    dialect: ClassVar[Dialect]
    new_schedule_text: ClassVar[str] = NEW

    def query(self, statement: str, /, **parameters: Any) -> Sequence[tuple[Any, ...]]:
        raise NotImplementedError

    def execute(self, statement: str, /, **parameters: Any) -> None:
        raise NotImplementedError

    def lock_schedules(self, names: Sequence[str]) -> dict[str, int]:
        rows = self.query(REVISIONS + self.dialect.lock, namespace=self.namespace, names=names)
        return {row[0]: row[1] for row in rows}

    def add_schedule(self, row: ScheduleRow) -> None:
        self.execute(self.new_schedule_text, versions=row.versions, **self._values(row))

    def write_schedule(self, row: ScheduleRow) -> None:
        self.execute(WRITE, **self._values(row))
        if row.versions:
            self.execute(WRITE_VERSIONS, namespace=self.namespace, name=row.name, versions=row.versions)

    def _values(self, row: ScheduleRow) -> dict[str, Any]:
        state = {"name": row.name, "queue": row.queue, "revision": row.revision, "due_at": row.due_at}
        return {"namespace": self.namespace, "body": row.state, **state}

    def delete_schedule(self, name: str) -> None:
        self.execute(DELETE, namespace=self.namespace, name=name)

    def flush_schedules(self) -> None:
        self.execute(FLUSH, namespace=self.namespace)
