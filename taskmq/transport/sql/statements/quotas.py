"""Statements for application quotas, which count tasks across all environments (one namespace each).

The application and quota tables belong to the server (``server/database/tables.py``). Namespace names are passed
between statements instead of joined, because on MySQL the two sets of tables have different collations.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from taskmq.policy.quota import Allowance
from taskmq.queue import Rate
from taskmq.transport.sql.rows import QuotaRow
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.fragments import JOIN_HANDLERS

_OF = "FROM taskmq_environments e JOIN taskmq_namespaces n ON n.namespace_id=e.namespace_id WHERE"
APPLICATION = f"SELECT n.application_id {_OF} e.environment_id=:namespace"
QUOTAS = f"""
SELECT application_id, name, most, per_us, burst, booked FROM taskmq_quotas
WHERE application_id=({APPLICATION}) AND name IN @names AND most IS NOT NULL ORDER BY name
"""
NAMESPACES = f"SELECT e.environment_id {_OF} n.application_id=:application"
BOOK = "UPDATE taskmq_quotas SET booked=:booked WHERE application_id=:application AND name=:name"


def _count(table: str, kinds: Sequence[int]) -> str:
    return f"""
SELECT coalesce(sum(c.n), 0)
FROM taskmq_queues q {JOIN_HANDLERS} JOIN {table} c LOOKUP c.handler_id=h.handler_id
WHERE q.namespace IN @namespaces AND c.kind IN ({", ".join(map(str, kinds))})
"""


def count_tasks(
    query: Callable[..., Sequence[Sequence[Any]]], dialect: Dialect, application: str, kinds: Sequence[int]
) -> int:
    """Return the number of an application's tasks of these kinds."""
    namespaces = [row[0] for row in query(NAMESPACES, application=application)]
    return sum(int(query(_count(table, kinds), namespaces=namespaces)[0][0]) for table in dialect.counts)


def allowance_of(rows: Sequence[QuotaRow]) -> Allowance:
    """Combine the limit and the rate in these rows into an ``Allowance``, without counting tasks."""
    allowance = Allowance()
    for row in rows:
        if row.per_us is None:
            allowance.most = row.most
        else:
            allowance.rate, allowance.booked = Rate(count=row.most, per=row.per_us / 1e6, burst=row.burst), row.booked
    return allowance


class QuotaStatements:
    """A session mixin for quotas."""

    namespace: str
    dialect: ClassVar[Dialect]

    def query(self, statement: str, /, **parameters: Any) -> Sequence[tuple[Any, ...]]:
        raise NotImplementedError

    def execute(self, statement: str, /, **parameters: Any) -> None:
        raise NotImplementedError

    def lock_quotas(self, names: Sequence[str]) -> list[QuotaRow]:
        rows = self.query(QUOTAS + self.dialect.lock, namespace=self.namespace, names=names)
        return [QuotaRow(*row) for row in rows]

    def count_tasks(self, application: str, kinds: Sequence[int]) -> int:
        return count_tasks(self.query, self.dialect, application, kinds)

    def book_quota(self, row: QuotaRow, booked: int) -> None:
        self.execute(BOOK, application=row.application_id, name=row.name, booked=booked)
