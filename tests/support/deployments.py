"""Simulate the start of a worker that declares a schedule."""

from dataclasses import replace
from typing import Any

from taskmq import App
from taskmq._jobs.schedules.scheduler import declare
from taskmq._stores.base import Store, WorkerInfo

YEAR = 365 * 86_400_000_000


def deploy(
    store: Store,
    worker: str = "w",
    handler: str = "old",
    queue: str = "default",
    cron: str = "* * * * *",
    **options: Any,
) -> App:
    """Register a worker whose code declares the schedule ``sync``, replacing the worker of that name."""
    app = App("memory://")
    app._store = store
    app.cron(cron, name="sync", **options)(app.task(name=handler, queue=queue)(lambda *args: None))
    definition = app.declared["sync"]()
    row = WorkerInfo(id=worker, host="h", pid=1, queues=[queue], pool="solo", concurrency=1, version="", started_at=0)
    store.heartbeat(replace(row, handlers=[handler], schedules={"sync": definition.digest()}), YEAR)
    declare(store, {"sync": definition})
    return app
