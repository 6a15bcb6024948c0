"""Faults of a server's store."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import cast

from taskmq._stores.base import Maintain, Store
from taskmq._stores.common.server_store import ServingStore
from taskmq._stores.sql.sqlite.connection import Settings as Url
from tests.support.faulty import Faulty
from tests.unit.server.kit import Running


@contextmanager
def locked(tenant: Running) -> Iterator[None]:
    """Block all writes to the database."""
    path = Url(tenant.settings.database_url).path
    with closing(sqlite3.connect(path, isolation_level=None)) as lock:
        lock.execute("BEGIN IMMEDIATE")
        yield
        lock.execute("ROLLBACK")


@contextmanager
def faulty(tenant: Running) -> Iterator[Faulty]:
    """The environment's store, which can be told to fail."""
    stores, real = tenant.application.node.stores, tenant.store
    wrapped = Faulty(cast(Store, real))
    stores._open[tenant.environment] = cast(ServingStore, wrapped)
    try:
        yield wrapped
    finally:
        stores._open[tenant.environment] = real


def end_lease(tenant: Running, task_id: str) -> None:
    """Its time is over, and the sweeper comes."""
    with tenant.database.write() as connection:
        connection.exec_driver_sql("UPDATE taskmq_tasks SET due_at=1 WHERE id=? AND state=2", (task_id,))
    tenant.store.maintain(Maintain())
