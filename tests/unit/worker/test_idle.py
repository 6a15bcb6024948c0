"""A worker with ``idle_poll`` stops calling its store, and still starts tasks."""

import sqlite3
import time
from contextlib import closing

import psycopg
import pytest

from taskmq import App, current
from taskmq._stores.redis.client.connection import Server
from taskmq._stores.redis.client.settings import Settings
from taskmq.errors import TransportUnavailable
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

pytestmark = pytest.mark.simulated

QUIET_PERIOD = 2.5
"""Longer than any interval of a worker without the option."""


def latest_postgresql_statement():
    return postgres_server().execute(
        "SELECT max(query_start) FROM pg_stat_activity WHERE datname IS NOT NULL AND pid <> pg_backend_pid()"
    )


def mariadb_commits_and_selects():
    return mariadb_server().execute("SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_commit', 'Com_select')")


def redis_script_calls():
    with closing(Server(Settings(redis_server().url()))) as server:
        lines = server.command("INFO", "commandstats").splitlines()
    return [line for line in lines if b"fcall" in line or b"evalsha" in line]


STORES = {
    "postgresql": (lambda name: postgres_server().url(postgres_server().place(name)), latest_postgresql_statement),
    "mariadb": (lambda name: mariadb_server().url(mariadb_server().place(name)), mariadb_commits_and_selects),
    "redis": (lambda name: redis_server().url(f"{name}:"), redis_script_calls),
}


def is_quiet(read_activity):
    activity = read_activity()
    time.sleep(QUIET_PERIOD)
    return read_activity() == activity


@pytest.mark.parametrize("store", STORES)
def test_idle_worker_makes_no_calls_and_starts_the_next_task(store, tmp_path):
    build_url, read_activity = STORES[store]
    url = build_url(tmp_path.name)
    with App(url) as app, App(url) as producer:
        app.task(name="echo")(lambda text: text)
        with app.worker(idle_poll="8s" if store == "mariadb" else "10m"):
            until(lambda: is_quiet(read_activity), timeout=60)
            assert producer.ref("echo", delay=0.5).enqueue("delayed").result(timeout=30) == "delayed"


def test_idle_worker_fires_every_tick(tmp_path):
    with App(f"sqlite:///{tmp_path}/q.db") as app:
        app.schedule("report", app.ref("report", queue="elsewhere").message(), every="2s", overlap="allow")
        with app.worker(queues=["default"], idle_poll="10m"):
            until(lambda: len(list(app.tasks())) >= 3)


def test_idle_worker_notices_the_schedule_that_its_last_task_added(tmp_path):
    with App(f"sqlite:///{tmp_path}/q.db") as app:
        ticks = []
        tick = app.task(name="tick")(lambda: ticks.append("tick"))

        @app.task
        def subscribe():
            time.sleep(0.2)
            app.schedule("report", tick.message(), every="1s")

        with app.worker(idle_poll="10m"):
            subscribe.enqueue().result(timeout=30)
            until(lambda: ticks)


@pytest.mark.real_time
def test_message_in_a_postgresql_transaction_wakes_its_task_without_maintenance(tmp_path):
    url = STORES["postgresql"][0](tmp_path.name)
    with App(url) as app:
        handle = app.task(name="order")(lambda: current().receive("approval")).enqueue()
        with app.worker() as worker:
            worker.drain()
        with psycopg.connect(postgres_server().dsn()) as connection:
            handle.send("approval", True, connection=connection)
        until(lambda: handle.state().name == "QUEUED")


def test_idle_worker_restores_its_schedules_after_a_lost_connection(tmp_path, monkeypatch):
    with App(f"sqlite:///{tmp_path}/q.db") as app:
        app.every("1h", name="report")(app.task(name="report")(lambda: None))
        errors, wait = [], app.store.wait

        def wait_or_fail(params):
            has_work = wait(params)
            if errors:
                raise errors.pop()
            return has_work

        monkeypatch.setattr(app.store, "wait", wait_or_fail)
        with app.worker(idle_poll="10m"):
            until(app.store.schedules)
            time.sleep(QUIET_PERIOD)
            with closing(sqlite3.connect(tmp_path / "q.db")) as connection, connection:
                connection.execute("DELETE FROM taskmq_schedules")
            errors.append(TransportUnavailable("restarting"))
            app.store.wake()
            until(app.store.schedules)
