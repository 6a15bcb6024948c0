"""The default implementations of ``Session`` methods, which an engine may override."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from taskmq.message import Message
from taskmq.transport.sql.rows import InsertTarget, ReadyPrefix
from taskmq.transport.sql.session import Expected
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.parked import ParkedStatements

FREE_KEYS = "DELETE FROM taskmq_keys WHERE queue_id=:queue AND idem_key=:key AND task_id=:task"
DELETE_KEYS = """
DELETE FROM taskmq_keys WHERE (queue_id, idem_key) IN (SELECT queue_id, idem_key FROM taskmq_keys
  WHERE expires_at IS NOT NULL AND expires_at<=:now ORDER BY expires_at LIMIT :limit)
"""
PAUSE = """
INSERT INTO taskmq_queues(namespace, name, paused) VALUES (:namespace, :name, :paused)
ON CONFLICT(namespace, name) DO UPDATE SET paused=excluded.paused
"""


class BaseSession(ParkedStatements):
    """The base class of all sessions. An engine provides ``query``, ``execute``, ``count`` and a ``Dialect``."""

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

    def pause(self, queue: str, paused: bool) -> None:
        self.execute(self.pause_text, namespace=self.namespace, name=queue, paused=int(paused))

    def delete_old_keys(self, now: int, limit: int) -> int:
        return self.count(self.delete_keys, now=now, limit=limit)

    def free_keys(self, rows: Sequence[tuple[int, str, str]]) -> None:
        for queue, key, task in rows:
            self.execute(FREE_KEYS, queue=queue, key=key, task=task)

    def guard_names(self, names: Sequence[str]) -> None:
        """Do nothing. By default, enqueueing always takes the queue lock."""
