"""One statement of a multi-statement packet, and its result."""

from __future__ import annotations

from typing import Any

from taskmq.transport.sql.mysql.drivers import MysqlCursor


class Sent:
    """A deferred statement, and its result once it has been sent."""

    __slots__ = ("first_id", "rowcount", "rows", "text")

    def __init__(self, text: str) -> None:
        self.text = text

    def take(self, cursor: MysqlCursor) -> None:
        """Store the cursor's current result."""
        self.rows: list[tuple[Any, ...]] = list(cursor.fetchall()) if cursor.description else []
        self.rowcount = cursor.rowcount
        self.first_id = int(cursor.lastrowid or 0)
