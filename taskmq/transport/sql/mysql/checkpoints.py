"""The statements for long tasks that differ on MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import ClassVar, cast

from taskmq.message import Delivery
from taskmq.policy.checkpoints import COMPLETED, is_write_once
from taskmq.transport.sql.mysql.statements import UNCOMMITTED
from taskmq.transport.sql.networked.session import NetworkedSession
from taskmq.transport.sql.session import OwnTransactions, Session
from taskmq.transport.sql.statements.checkpoints import INSERT, INSERT_IF_HELD, LEASED_TASK

_REPLACE = " ON DUPLICATE KEY UPDATE data=VALUES(data)"
_KEEP = " ON DUPLICATE KEY UPDATE data=data"
LOCK_IF_HELD = f"SELECT 1 {LEASED_TASK} FOR UPDATE"


class MysqlCheckpoints(NetworkedSession):
    """A session mixin for checkpoints and completions. ``own`` runs other transactions on the same server."""

    write_value_text: ClassVar[str] = INSERT + _REPLACE
    add_value_text: ClassVar[str] = INSERT.replace("INSERT", "INSERT IGNORE")
    own: OwnTransactions

    def save_values(self, delivery: Delivery, values: Mapping[str, str]) -> Callable[[], bool]:
        holder = self._holder(delivery)
        locked_rows = self.query_later(LOCK_IF_HELD, **holder)  # an unchanged row would count as not written
        for key, data in values.items():
            self.execute(INSERT_IF_HELD + (_KEEP if is_write_once(key) else _REPLACE), **holder, name=key, data=data)
        return lambda: bool(locked_rows())

    def is_completing(self, task_id: str) -> bool:
        """Look for the row with a dirty read on another connection. A locking read would wait for the transaction."""

        def read(session: Session) -> bool:
            cast(MysqlCheckpoints, session)._defer(UNCOMMITTED)
            return bool(session.read_values(task_id, [COMPLETED]))

        return self.own.read_committed(read)
