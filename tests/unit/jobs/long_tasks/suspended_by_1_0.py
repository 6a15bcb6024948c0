"""Handlers that version 1.0.0 has suspended. ``suspended_by_1_0.sql`` is the database that this program left behind.

To write that file again, run this program with version 1.0.0 on the path, and give it a new file's name.
"""

import sqlite3
import sys
from contextlib import closing, suppress
from dataclasses import dataclass

from taskmq import App, current
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from taskmq.testing.clock import FakeClock


@dataclass
class Payment:
    cents: int


def shop(path, clock, calls):
    app = App("memory://")
    app._store = open_store(f"sqlite:///{path}", clock=clock)

    def charge() -> Payment:
        calls.append("charge")
        return Payment(7)

    def misannotated() -> int:
        return "text"

    @app.task(name="order")
    def order(wait):
        task = current()
        values = [task.checkpoint("charge", charge).cents, task.checkpoint("other", misannotated)]
        task.advance("rows", task.cursor("rows", 0) + 1)
        with suppress(TimeoutError):
            task.receive("expired", timeout=0)
        if wait == "sleep":
            task.sleep("pause", "1d")
        with suppress(TimeoutError):
            values.append(task.receive("approval", timeout="2d" if wait == "timeout" else None))
        return [*values, task.cursor("rows")]

    return app


def run_due_tasks(app):
    executor = Executor(app, LoopThread())
    app.store.maintain(Maintain())
    while deliveries := app.store.claim(Claim(queues=["default"], limit=1, worker="w", runs=False)).deliveries:
        app.store.settle(Settle(items=[Settlement(deliveries[0], executor.run(deliveries[0]), 0)]))


if __name__ == "__main__":
    with shop(sys.argv[1], FakeClock(), []) as released:
        released.ref("order").enqueue("sleep").send("approval", "early")
        released.ref("order", ordered_by="customer").enqueue("message")
        released.ref("order").enqueue("timeout")
        run_due_tasks(released)
    with closing(sqlite3.connect(sys.argv[1])) as database:
        pragmas = [
            f"PRAGMA {name}={database.execute(f'PRAGMA {name}').fetchone()[0]};"
            for name in ("user_version", "application_id")
        ]
        sys.stdout.write("\n".join([*pragmas, *database.iterdump(), ""]))
