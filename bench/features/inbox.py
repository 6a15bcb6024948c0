"""Measure an inbox: the time until a row starts, the conversion, a flood, an idle worker and the sender's cost.

The conversion is compared with the usual recipe for an outbox, whose periodic task takes 500 rows of a customer each
second. On PostgreSQL, the sender's row is compared with graphile-worker's ``add_job``. Redis has its inbox in
PostgreSQL. The run fails if PostgreSQL misses a budget.

python -m bench.features.inbox [STORE…] [ROWS]
"""

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple
from unittest.mock import patch

from bench.fleet.__main__ import node_program, peer_url
from bench.support.common import Median, alternate, duration, percent, rate, report, seconds
from bench.support.cpu import Load
from bench.support.stores import NAMES, new_url, read_words
from bench.support.worker_processes import Workers
from taskmq import App
from taskmq._app.inbox.connections import Connection, connection_to
from taskmq._app.inbox.schema import create_statements

ROUNDS, SINGLE_ROWS, SENDER_ROWS, RECIPE_BATCH = 3, 50, 5000, 500
IDLE_TIME = 5.0
MAX_LATENCY, MIN_SPEEDUP, MAX_SENDER_RATIO, MAX_IDLE_CPU = 0.05, 10, 0.1, 0.03
_MIGRATE_GRAPHILE = "require('graphile-worker').runMigrations({connectionString: process.argv[1]})"


class Inbox(NamedTuple):
    """An empty store, and a sender's connection to its empty inbox."""

    app: App
    url: str
    sender: Connection

    def insert(self, handler: str, arguments: str, customer: str, count: int = 1) -> None:
        """Insert rows in one transaction."""
        with self.sender.transaction():
            for start in range(0, count, 1000):
                values = ", ".join([f"('{handler}', '{arguments}', '{customer}')"] * min(1000, count - start))
                self.sender.query(f"INSERT INTO inbox (handler, arguments, customer) VALUES {values}")

    def wait_until_empty(self) -> None:
        """Wait until every row is converted."""
        while self.sender.query("SELECT id FROM inbox ORDER BY id DESC LIMIT 1"):
            time.sleep(0.02)

    def worker(self) -> Workers:
        """Start a worker that converts all rows, and runs the tasks of the queue ``q``."""
        with patch.dict(os.environ, TASKMQ_INBOX="inbox", TASKMQ_INBOX_URL=self.url):
            return Workers(self.app)

    def time_start(self, worker: Workers) -> float:
        """Return the seconds from an insertion to the first line of its handler."""
        inserted_at = time.monotonic()
        self.insert("noop", "[0]", "small")
        return worker.note().started - inserted_at


@contextmanager
def new_inbox(store: str) -> Iterator[Inbox]:
    """Create a store and its inbox."""
    with App(new_url(store)) as app:
        app.store  # noqa: B018  # creates a SQLite file
        url = new_url("postgresql") if store == "redis" else app.config.url
        with closing(connection_to(url)) as sender:
            for statement in create_statements(sender.engine, "inbox"):
                sender.query(statement.replace("%", "%%"))
            yield Inbox(app, url, sender)


def measure_idle_worker(store: str) -> tuple[Median, Median]:
    """Return the start latency and the share of a core."""
    with new_inbox(store) as inbox, inbox.worker() as worker:
        latencies = []
        for _ in range(SINGLE_ROWS):
            time.sleep(random.uniform(0.05, 0.15))
            latencies.append(inbox.time_start(worker))
        cpu_time = worker.processor()
        time.sleep(IDLE_TIME)
        return Median(latencies), Median([(worker.processor() - cpu_time) / IDLE_TIME])


def conversion_rate(store: str, count: int) -> float:
    """Return the rows per second of one customer, whose tasks no worker runs."""
    with new_inbox(store) as inbox, inbox.worker():
        inbox.insert("unserved", "[1]", "large", count)
        load = Load()
        inbox.wait_until_empty()
        return load.rate_of(count)


def recipe_rate(store: str) -> float:
    """Return the same rate for a periodic task that enqueues a batch with keys, and then deletes its rows."""
    count = 6 * RECIPE_BATCH
    with new_inbox(store) as inbox, closing(connection_to(inbox.url)) as connection:
        app = inbox.app

        @app.every("1s")
        @app.task(name="drain", key_until="finished", key="drain")
        def drain() -> None:
            ids = [row_id for (row_id,) in connection.query(f"SELECT id FROM inbox ORDER BY id LIMIT {RECIPE_BATCH}")]
            app.enqueue_many(app.ref("unserved", queue="other", key=row_id).message(1) for row_id in ids)
            connection.query(f"DELETE FROM inbox WHERE id IN ({', '.join(map(str, ids)) or 0})")

        with app.worker(concurrency=1):
            inbox.insert("unserved", "[1]", "large", count)
            return count / seconds(inbox.wait_until_empty)


def waits_behind_flood(store: str, count: int) -> Median:
    """Return the start latencies of a small customer's rows while a large customer's are converted."""
    with new_inbox(store) as inbox, inbox.worker() as worker:
        inbox.insert("unserved", "[1]", "large", count)
        latencies = [inbox.time_start(worker)]
        while inbox.sender.query("SELECT id FROM inbox WHERE error IS NULL AND customer = 'large' LIMIT 1"):
            latencies.append(inbox.time_start(worker))
            time.sleep(random.uniform(0, 0.1))
    return Median(latencies)


def measure_sender() -> tuple[Median, Median]:
    """Return the seconds of a row and of ``add_job``, each as one statement of a loop within PostgreSQL."""

    def time_statement(connection: Connection, statement: str) -> float:
        loop = f"DO $$ BEGIN FOR n IN 1..{SENDER_ROWS} LOOP {statement}; END LOOP; END $$"
        return seconds(lambda: connection.query(loop)) / SENDER_ROWS

    def insert_rows() -> float:
        with new_inbox("postgresql") as inbox:
            values = "'noop', jsonb_build_object('number', n), 'acme'"
            return time_statement(inbox.sender, f"INSERT INTO inbox (handler, arguments, customer) VALUES ({values})")

    def add_jobs() -> float:
        url, environment = peer_url("postgresql"), os.environ | node_program("graphile-worker").environment
        subprocess.run(["node", "-e", _MIGRATE_GRAPHILE, url], env=environment, check=True, stdout=subprocess.DEVNULL)
        with closing(connection_to(url)) as connection:
            return time_statement(connection, "PERFORM graphile_worker.add_job('noop', json_build_object('number', n))")

    rows, jobs = alternate([insert_rows, add_jobs], ROUNDS)
    return rows, jobs


def measure(store: str, count: int) -> bool:
    """Report the figures of one store, and return whether they are within the budgets."""
    name = NAMES[store]
    latency, idle_cpu = measure_idle_worker(store)
    report("from the insertion to the start", name, latency, duration)
    report("CPU of an idle worker", name, idle_cpu, percent)
    rates, recipe = Median([conversion_rate(store, count // 2)]), Median([recipe_rate(store)])
    report("conversion, relative to a periodic task", name, rates, rate, rates.over(recipe))
    report(f"start of another customer's row behind {count:,} rows", name, waits_behind_flood(store, count), duration)
    if store != "postgresql":
        return True
    rows, jobs = measure_sender()
    report("a sender's row, relative to graphile-worker's `add_job`", name, rows, duration, rows.over(jobs))
    is_fast = latency <= MAX_LATENCY and rates.over(recipe) >= MIN_SPEEDUP
    return is_fast and rows.over(jobs) <= MAX_SENDER_RATIO and idle_cpu <= MAX_IDLE_CPU


if __name__ == "__main__":
    stores, size = read_words(sys.argv[1:], 40_000)
    results = [measure(store, size) for store in stores]
    sys.exit(None if all(results) else "a figure of PostgreSQL misses its budget")
