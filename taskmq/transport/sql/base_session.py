"""Portable statements that are not on the hot path: settings, operator actions and maintenance.

An engine provides ``_query`` and ``_execute`` to run them, a ``Dialect``, and its own SQL where no portable form
exists.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from taskmq.message import Message
from taskmq.transport.sql.constants import FAILED, SUCCEEDED
from taskmq.transport.sql.rows import DeadLetter, InsertTarget, Position, QueueRow, ReadyPrefix, Record
from taskmq.transport.sql.session import Expected
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.fragments import in_namespace
from taskmq.transport.sql.statements.workflows import StageStatements

FREE_KEYS = "DELETE FROM taskmq_keys WHERE queue_id=:queue AND idem_key=:key AND task_id=:task"
RERUN = "UPDATE taskmq_tasks SET body=:body, max_attempts=:max_attempts WHERE seq=:seq"
_RECORD = "h.id, h.queue_id, h.idem_key, h.key_mode, h.handler_id, h.priority, h.state"
OLD_RECORDS = f"""
SELECT {_RECORD} FROM taskmq_history h WHERE delete_at<=:now ORDER BY delete_at LIMIT :limit
"""
RECORDS = f"""
SELECT {_RECORD} FROM taskmq_history h
WHERE h.id IN @ids AND {in_namespace("h")} ORDER BY h.id
"""
DELETE_RECORDS = "DELETE FROM taskmq_history WHERE id IN @ids"
DELETE_KEYS = """
DELETE FROM taskmq_keys WHERE (queue_id, idem_key) IN (SELECT queue_id, idem_key FROM taskmq_keys
  WHERE expires_at IS NOT NULL AND expires_at<=:now ORDER BY expires_at LIMIT :limit)
"""
DELETE_WORKERS = "DELETE FROM taskmq_workers WHERE expires_at<=:now"
REQUEST_CANCEL = "UPDATE taskmq_tasks SET cancel_requested=1 WHERE seq=:seq"
DEAD_QUEUES = f"""
SELECT DISTINCT q.name FROM taskmq_history h JOIN taskmq_queues q USING (queue_id)
WHERE h.id IN @ids AND h.state={FAILED} AND {in_namespace("h")}
"""
DEAD_LETTER = f"""
SELECT seq, available_at, q.name, h.queue_id, code, pweight, pmax, priority, handler_id, handler, version,
  limit_key, limit_n, idem_key, key_mode, digest, state, replays
FROM taskmq_history h JOIN taskmq_queues q USING (queue_id) WHERE h.id=:id AND h.state<>{SUCCEEDED}
  AND {in_namespace("h")}
"""
REVIVE = """
INSERT INTO taskmq_tasks(seq, id, queue_id, state, lane, priority, aging_us, available_at, code, pweight, pmax, epoch,
  max_attempts, replays, created_at, retention, handler, handler_id, version, limit_key, limit_n, idem_key, key_mode,
  digest, tags, attempt_log, body)
SELECT :seq, id, :queue, :state, :lane, priority, :aging, :available_at, code, pweight, pmax, epoch, max_attempts,
  replays+1, created_at, retention, handler, :handler, version, limit_key, limit_n, idem_key, key_mode, digest,
  tags, attempt_log, body FROM taskmq_history WHERE id=:id
"""
HELD_PARTITIONS = f"""
SELECT held_by, q.name, f.code FROM taskmq_history h JOIN taskmq_flows f ON f.queue_id=h.queue_id AND f.code=h.code
JOIN taskmq_queues q ON q.queue_id=h.queue_id WHERE h.id IN @ids AND held_by=h.id AND {in_namespace("h")}
"""
PAUSE = """
INSERT INTO taskmq_queues(namespace, name, paused) VALUES (:namespace, :name, :paused)
ON CONFLICT(namespace, name) DO UPDATE SET paused=excluded.paused
"""


class BaseSession(StageStatements):
    """A session mixin with the statements that are not on the hot path."""

    dialect: ClassVar[Dialect]
    delete_keys: ClassVar[str] = DELETE_KEYS
    pause_text: ClassVar[str] = PAUSE

    def count(self, statement: str, /, **parameters: Any) -> int:
        """Run a statement and return the number of rows changed."""
        raise NotImplementedError

    def _bind(self, statement: str, parameters: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return a portable statement and its parameters in the form that the driver takes."""
        values = self.dialect.values(parameters)
        values["namespace"] = self.namespace
        return self.dialect.text(statement), values

    def expect(self, expected: Expected) -> None:
        """Do nothing. By default, rows are read when they are needed."""

    def cached_prefix(self, lane: int) -> ReadyPrefix | None:
        """Return None. By default, no rows are cached."""
        return None

    def announce_completion(self, task_id: str) -> None:
        """Do nothing. By default, the completion's row is enough."""

    def is_completing(self, task_id: str) -> bool:
        """Return False. By default no other transaction is open during this one."""
        return False

    def insert_target(self, message: Message) -> InsertTarget | None:
        """Return None. Engines with concurrent writers use ``plain`` instead."""
        return None

    # ── settings ──

    def rerun(self, seq: int, body: str, max_attempts: int) -> None:
        self.execute(RERUN, seq=seq, body=body, max_attempts=max_attempts)

    def pause(self, queue: str, paused: bool) -> None:
        self.execute(self.pause_text, namespace=self.namespace, name=queue, paused=int(paused))

    # ── retention ──

    def take_old_records(self, now: int, limit: int) -> list[Record]:
        return self._take(self.query(OLD_RECORDS + self.dialect.skip, now=now, limit=limit))

    def take_records(self, task_ids: Sequence[str]) -> list[Record]:
        return self._take(self.query(RECORDS + self.dialect.lock, ids=task_ids, namespace=self.namespace))

    def _take(self, rows: Sequence[tuple[Any, ...]]) -> list[Record]:
        records = [Record(*row) for row in rows]
        if records:
            self.execute(DELETE_RECORDS, ids=[record.id for record in records])
        return records

    def delete_old_keys(self, now: int, limit: int) -> int:
        return self.count(self.delete_keys, now=now, limit=limit)

    def delete_old_workers(self, now: int) -> None:
        self.execute(DELETE_WORKERS, now=now)

    def free_keys(self, rows: Sequence[tuple[int, str, str]]) -> None:
        for queue, key, task in rows:
            self.execute(FREE_KEYS, queue=queue, key=key, task=task)

    # ── operators ──

    def request_cancel(self, seq: int) -> None:
        self.execute(REQUEST_CANCEL, seq=seq)

    def dead_queues(self, task_ids: Sequence[str]) -> set[str]:
        return {row[0] for row in self.query(DEAD_QUEUES, ids=task_ids, namespace=self.namespace)}

    def dead_letter(self, task_id: str) -> DeadLetter | None:
        rows = self.query(DEAD_LETTER + self.dialect.lock, id=task_id, namespace=self.namespace)
        return DeadLetter(*rows[0]) if rows else None

    def revive(self, task_id: str, seq: int, queue: QueueRow, position: Position, available_at: int) -> None:
        values = {"id": task_id, "seq": seq, "queue": queue.queue_id, "aging": queue.aging_us}
        position_values = {
            "lane": position.lane,
            "state": position.state,
            "handler": position.handler_id,
            "available_at": available_at,
        }
        self.execute(REVIVE, **values, **position_values)
        self.execute(DELETE_RECORDS, ids=[task_id])

    def held_queues(self, task_ids: Sequence[str]) -> dict[str, tuple[str, str]]:
        rows = self.query(HELD_PARTITIONS, namespace=self.namespace, ids=task_ids)
        return {task_id: (queue, code) for task_id, queue, code in rows}

    def guard_names(self, names: Sequence[str]) -> None:
        """Do nothing. By default, enqueueing always takes the queue lock."""
