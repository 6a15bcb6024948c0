"""Quotas of applications as the API shows them, and as rows, which the store locks and counts by
(operations/quotas.py).

Once an application has had any, it has a row for each, with ``most`` NULL for those that it has not.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import msgspec
from sqlalchemy import Connection, insert, inspect, select, update

from taskmq.errors import ConfigError
from taskmq.server.database import connections as worker_connections
from taskmq.server.database.engine import Database
from taskmq.server.database.queue_settings import Count, StartRate
from taskmq.server.database.tables import connections, environments, namespaces, quotas
from taskmq.transport.server_store import ServingStore


class Quotas(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """What an application may have and do, in all its environments together; null: as much as it likes."""

    max_queued: Count | None = None
    max_running: Count | None = None
    connections: Count | None = None
    submit_rate: StartRate | None = None
    start_rate: StartRate | None = None

    def normal(self) -> Quotas:
        """With every default filled in, so that equal quotas are equal."""
        rates = {"submit_rate": self.submit_rate, "start_rate": self.start_rate}
        return msgspec.structs.replace(self, **{name: rate and rate.normal() for name, rate in rates.items()})


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """What an application has: tasks that wait or are due later, that workers hold, and connected workers.

    ``submits`` ``starts``  how much of a rate's burst is taken just now; null: there is no such rate
    """

    queued: int
    running: int
    connections: int
    submits: int | None
    starts: int | None


def usage(database: Database, store: ServingStore, application_id: str) -> Usage:
    """What the application has to which this store's environment belongs."""
    now, (submits, starts) = store.now(), store.allowances()
    with database.read() as connection:
        connections = worker_connections.count(connection, application_id, now)
    return Usage(
        queued=submits.current,
        running=starts.current,
        connections=connections,
        submits=submits.taken(now),
        starts=starts.taken(now),
    )


def are_kept(connection: Connection) -> bool:
    """Whether the database has the tables for them."""
    found = inspect(connection)
    return found.has_table(quotas.name) and found.has_table(connections.name)


def read(connection: Connection, application_id: str, *, lock: bool = False) -> tuple[Quotas, int]:
    """An application's quotas and their revision; 0: it never had any. ``lock``: nobody else changes them.

    Raises ConfigError where an older database has no table for them.
    """
    if not are_kept(connection):
        raise ConfigError("the database has no tables for quotas yet: run taskmq migrate up")
    query = select(quotas).where(quotas.c.application_id == application_id).order_by(quotas.c.name)
    rows = connection.execute(query.with_for_update() if lock else query).all()
    found: dict[str, Any] = {row.name: _shown(row) for row in rows if row.most is not None}
    return Quotas(**found), max((row.revision for row in rows), default=0)


def _shown(row: Any) -> int | StartRate:
    return row.most if row.per_us is None else StartRate(row.most, row.per_us // 1000, row.burst)


def write(connection: Connection, application_id: str, wanted: Quotas, revision: int) -> None:
    """The next revision of quotas that were read with their lock. What a rate has booked stays booked."""
    for name in sorted(wanted.__struct_fields__):
        value = getattr(wanted, name)
        columns = {"most": value, "per_us": None, "burst": None}
        if isinstance(value, StartRate):
            columns = {"most": value.count, "per_us": value.period_ms * 1000, "burst": value.burst or value.count}
        if revision:
            row = (quotas.c.application_id == application_id, quotas.c.name == name)
            connection.execute(update(quotas).where(*row).values(**columns, revision=revision + 1))
        else:
            where = {"application_id": application_id, "name": name}
            connection.execute(insert(quotas).values(**where, **columns, booked=0, revision=1))


class InForce(msgspec.Struct, frozen=True):
    """Those that bound an environment, by name, and of which application."""

    application_id: str
    names: Collection[str]


def in_force(connection: Connection, environment_id: str | None = None) -> dict[str, InForce]:
    """Environment → what bounds it; only those, or the one, that anything bounds."""
    query = (
        select(environments.c.environment_id, quotas.c.application_id, quotas.c.name)
        .select_from(
            quotas.join(namespaces, namespaces.c.application_id == quotas.c.application_id).join(
                environments, environments.c.namespace_id == namespaces.c.namespace_id
            )
        )
        .where(quotas.c.most.is_not(None))
    )
    if environment_id is not None:
        query = query.where(environments.c.environment_id == environment_id)
    found: dict[str, tuple[str, set[str]]] = {}
    for row in connection.execute(query):
        found.setdefault(row.environment_id, (row.application_id, set()))[1].add(row.name)
    return {environment: InForce(*bounds) for environment, bounds in found.items()}
