"""Portable statements for the values of long tasks (policy/checkpoints.py)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

from taskmq.message import Delivery
from taskmq.policy.checkpoints import COMPLETED, is_write_once
from taskmq.transport.sql.constants import COMPLETING, FAILED, RUNNING
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.fragments import in_namespace

Rows = Sequence[Sequence[Any]]

_INTO = "INTO taskmq_checkpoints(task_id, name, namespace, data, keep_until)"
# The +0 stops planners from scanning the index of running tasks.
LEASED_TASK = f"FROM taskmq_tasks t WHERE t.seq=:seq AND t.id=:id AND t.epoch=:epoch AND t.state+0={RUNNING}"
INSERT_IF_HELD = f"INSERT {_INTO} SELECT t.id, :name, :namespace, :data, NULL {LEASED_TASK}"
INSERT = f"INSERT {_INTO} VALUES (:id, :name, :namespace, :data, :keep_until)"
_REPLACE = " ON CONFLICT(task_id, name) DO UPDATE SET data=excluded.data"
_KEEP = " ON CONFLICT(task_id, name) DO UPDATE SET data=taskmq_checkpoints.data"

_OF_TASKS = "FROM taskmq_checkpoints WHERE task_id IN @ids AND namespace=:namespace"
LOAD = f"SELECT task_id, name, data {_OF_TASKS}"
READ = "SELECT name, data FROM taskmq_checkpoints WHERE task_id=:id AND name IN @names AND namespace=:namespace"
LOAD_ONE = f"{LOAD} AND name=:name"
CLEAR = f"DELETE {_OF_TASKS} AND name<>'{COMPLETED}'"
DELETE_ORPHANS = "DELETE FROM taskmq_checkpoints WHERE task_id IN @ids AND coalesce(keep_until, 0)<=:now"
# One statement reads both tables, because a task moves between them.
_WITH_EXISTENCE = """
SELECT c.task_id, coalesce((SELECT 1 FROM taskmq_tasks t WHERE t.id=c.task_id),
  (SELECT 1 FROM taskmq_history h WHERE h.id=c.task_id), 0)
FROM (SELECT DISTINCT task_id FROM taskmq_checkpoints WHERE {}) c
"""
OWNERS_AMONG = _WITH_EXISTENCE.format("task_id IN @ids")
OWNERS_AFTER = _WITH_EXISTENCE.format("task_id>:after ORDER BY task_id LIMIT :limit")
FAILED_AMONG = (
    f"SELECT h.id FROM taskmq_history h WHERE h.id IN @ids AND h.state+0={FAILED} AND {in_namespace('h')} ORDER BY h.id"
)
MAKE_DUE = """
UPDATE taskmq_tasks SET due_at=:now, available_at=:now, retry_at=CASE WHEN retry_at>:now THEN :now ELSE retry_at END
WHERE seq=:seq
"""
RENEW_BUDGET = (
    "UPDATE taskmq_tasks SET attempts=0, blamed=0, expiries=0 "
    f"WHERE seq=:seq AND id=:id AND epoch=:epoch AND state+0={RUNNING}"
)
DELETE_VALUE = "DELETE FROM taskmq_checkpoints WHERE task_id=:id AND name=:name AND namespace=:namespace"
MARK_COMPLETING = f"UPDATE taskmq_tasks SET started_at=coalesce(started_at, :now), started={COMPLETING} WHERE seq=:seq"


class CheckpointStatements:
    """A session mixin that implements ``CheckpointSession``. The default SQL suits SQLite and PostgreSQL."""

    namespace: str
    dialect: ClassVar[Dialect]
    write_value_text: ClassVar[str] = INSERT + _REPLACE
    add_value_text: ClassVar[str] = f"{INSERT} ON CONFLICT DO NOTHING"

    query: Callable[..., Any]
    execute: Callable[..., None]
    count: Callable[..., int]

    def query_later(self, statement: str, /, **parameters: Any) -> Callable[[], Rows]:
        """Run a query whose rows are needed only after the transaction, so that it takes no extra round trip."""
        rows = self.query(statement, **parameters)
        return lambda: rows

    def save_values(self, delivery: Delivery, values: Mapping[str, str]) -> Callable[[], bool]:
        results = [
            self.query_later(
                f"{INSERT_IF_HELD}{self.dialect.lock}{_KEEP if is_write_once(key) else _REPLACE} RETURNING 1",
                **self._holder(delivery),
                name=key,
                data=data,
            )
            for key, data in values.items()
        ]
        return lambda: all(rows() for rows in results)

    def _holder(self, delivery: Delivery) -> dict[str, Any]:
        return {"seq": delivery.token or 0, "id": delivery.id, "epoch": delivery.epoch, "namespace": self.namespace}

    def read_values(self, task_id: str, keys: Sequence[str]) -> dict[str, str]:
        return dict(self.query(READ, id=task_id, names=keys, namespace=self.namespace))

    def write_values(self, task_id: str, values: Mapping[str, str], keep_until: int | None = None) -> None:
        for key, data in values.items():
            self.execute(
                self.write_value_text, id=task_id, name=key, namespace=self.namespace, data=data, keep_until=keep_until
            )

    def add_value(self, task_id: str, key: str, data: str, keep_until: int | None = None) -> bool:
        row = {"id": task_id, "name": key, "namespace": self.namespace, "data": data, "keep_until": keep_until}
        return self.count(self.add_value_text, **row) > 0

    def delete_value(self, task_id: str, key: str) -> bool:
        return self.count(DELETE_VALUE, id=task_id, name=key, namespace=self.namespace) > 0

    def renew_budget(self, delivery: Delivery) -> None:
        self.execute(RENEW_BUDGET, seq=delivery.token or 0, id=delivery.id, epoch=delivery.epoch)

    def clear_values(self, task_ids: Sequence[str]) -> None:
        self.execute(CLEAR, ids=task_ids, namespace=self.namespace)

    def delete_orphaned_values(self, task_ids: Sequence[str], now: int) -> None:
        self.execute(DELETE_ORPHANS, ids=task_ids, now=now)

    def lock_failed(self, task_ids: Sequence[str]) -> set[str]:
        rows = self.query(FAILED_AMONG + self.dialect.lock, ids=task_ids, namespace=self.namespace)
        return {row[0] for row in rows}

    def make_due(self, seq: int, now: int) -> None:
        self.execute(MAKE_DUE, seq=seq, now=now)

    def add_completion(self, task_id: str, result: str) -> bool:
        return self.add_value(task_id, COMPLETED, result)

    def is_completing(self, task_id: str) -> bool:
        """Return False. By default no other transaction is open during this one."""
        return False

    def mark_completing(self, seq: int, now: int) -> None:
        self.execute(MARK_COMPLETING, seq=seq, now=now)
