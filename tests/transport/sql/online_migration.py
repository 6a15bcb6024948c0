"""A migration while workers of the old version run, first alone and then alongside one of the new version.

python -m tests.transport.sql.online_migration [postgresql|mariadb] [TASKS]
"""

from __future__ import annotations

import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace

import psycopg
import pymysql
from msgspec.structs import replace as with_priority

from taskmq.transport.registry import open_schema, open_store
from taskmq.transport.sql.schema.migrations import Plan, Step
from taskmq.transport.sql.schema.plan import store_plan
from taskmq.transport.values.schema import Schema
from tests.support.mariadb_server import MariadbServer
from tests.support.sql_fill import Server
from tests.transport.sql.earlier_schema import MARIADB, POSTGRESQL, EarlierWorker, make_earlier
from tests.transport.sql.helpers import acknowledge, claim, message, publish_all
from tests.transport.sql.server_faults import shared_server


@dataclass
class Report:
    """What was seen."""

    seconds: float
    """How long the migration took."""
    longest: float
    """Seconds of the slowest transaction of a worker meanwhile."""
    calls: int
    """How many transactions there were meanwhile."""
    old: list[int]
    new: list[int]
    """What was done by the workers of either version."""
    urgent: list[int]
    """The priorities of the first tasks that the new version took."""


def migrator(server: Server, location: str, *steps: Step) -> Schema:
    """From schema 1; ``steps`` instead of the one there is."""
    chosen = steps or ((MARIADB,) if isinstance(server, MariadbServer) else (POSTGRESQL,))

    def plan(engine: str, collation: str = "") -> Plan:
        return replace(store_plan(engine, collation), steps=chosen)

    return open_schema(server.url(location), plan)


def run(server: Server, location: str, tasks: int, together: int = 30) -> Report:
    """Migrate schema 1 under load. ``together`` is the number of rounds in which both versions run side by side."""
    make_earlier(server, location, tasks)
    workers = [EarlierWorker(server, location) for _ in range(2)]
    stop, calls, failures = threading.Event(), [0], []

    def keep_running(call: Callable[[], None]) -> None:
        while not stop.is_set():
            try:
                call()
            except (psycopg.Error, pymysql.Error) as error:
                failures.append(error)
                return
            calls[0] += 1

    threads = [threading.Thread(target=keep_running, args=(call,)) for call in (workers[0].publish, workers[1].work)]
    for thread in threads:
        thread.start()
    began = time.monotonic()
    try:
        migrator(server, location).up()
        took, meanwhile = time.monotonic() - began, calls[0]
        longest = max(worker.longest for worker in workers)
        new: list[int] = []
        with closing(open_store(server.url(location))) as store:
            publish_all(store, *(with_priority(message(), priority=9) for _ in range(5)))
            urgent = claim(store, 5)
            for _ in range(together):
                publish_all(store, message())
                deliveries = claim(store, 5)
                assert all(acknowledge(store, deliveries))
                new += [delivery.token for delivery in deliveries]
            assert all(acknowledge(store, urgent))
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        for worker in workers:
            worker.connection.close()
    assert failures == [], failures
    new += [delivery.token for delivery in urgent]
    priorities = [delivery.priority for delivery in urgent]
    return Report(took, longest, meanwhile, workers[1].done, new, priorities)


def main(name: str, tasks: int) -> None:
    """Print what was seen."""
    server = shared_server(name).server
    location = f"online{uuid.uuid4().hex[:8]}"
    kind = "DATABASE" if isinstance(server, MariadbServer) else "SCHEMA"
    server.execute(f"CREATE {kind} {location}")
    seen = run(server, location, tasks)
    sys.stdout.write(
        f"{name}, {tasks:,} tasks: migrated in {seen.seconds:.1f} s; meanwhile {seen.calls:,} transactions of workers, "
        f"the slowest {seen.longest:.2f} s (reach <= 1 s and what the machine adds)\n"
    )


if __name__ == "__main__":
    names = [word for word in sys.argv[1:] if not word.replace("_", "").isdigit()]
    sizes = [int(word.replace("_", "")) for word in sys.argv[1:] if word not in names]
    for chosen in names or ["postgresql", "mariadb"]:
        main(chosen, sizes[0] if sizes else 1_000_000)
