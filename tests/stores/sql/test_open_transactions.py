"""Schedules that a caller's open transaction has locked, and errors that the caller's connection causes."""

import asyncio
from contextlib import closing

import asyncpg
import psycopg
import pymysql
import pytest

from taskmq import App
from taskmq._jobs.schedules.scheduler import decide_due
from taskmq._stores.registry import open_store
from taskmq.errors import TransportError
from taskmq.testing.clock import FakeClock
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture(params=["postgresql", "mariadb"])
def database(request, tmp_path, clock):
    """Yield an app and a user's connection to the same database."""
    server = postgres_server() if request.param == "postgresql" else mariadb_server()
    location = server.place(str(tmp_path))
    if request.param == "postgresql":
        connection = psycopg.connect(server.url(location))
    else:
        connection = pymysql.connect(unix_socket=server.socket, user="root", database=location)
    with App(server.url(location)) as app, closing(connection):
        app._store = open_store(server.url(location), clock=clock)
        yield app, connection


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_locked_schedule_waits_alone_and_runs_once_afterwards(database, clock, ending):
    app, connection = database
    report = app.ref("report")
    for name in "abc":
        app.schedule(name, report.message(name), every=60)
    app.schedule("b", report.message("changed"), every=60, connection=connection)
    clock.advance(60)
    assert decide_due(app.store).fired == 2
    assert decide_due(app.store).had_due_schedules
    getattr(connection, ending)()
    assert [decide_due(app.store).fired for _ in range(2)] == [1, 0]
    assert sorted(task.args[0] for task in app.tasks()) == sorted(["a", "c", "changed" if ending == "commit" else "b"])


def test_full_batch_of_locked_schedules_is_not_polled_again_immediately(database, clock, monkeypatch):
    app, connection = database
    monkeypatch.setattr("taskmq._jobs.schedules.scheduler.BATCH", 1)
    app.schedule("a", app.ref("report").message(), every=60)
    app.schedule("a", app.ref("report").message("changed"), every=60, connection=connection)
    clock.advance(60)
    assert not decide_due(app.store).more


def test_locked_schedules_beyond_one_batch_delay_no_other(database, clock, monkeypatch):
    app, connection = database
    monkeypatch.setattr("taskmq._jobs.schedules.scheduler.BATCH", 2)
    report = app.ref("report")
    for name in "abcde":
        app.schedule(name, report.message(name), every=30)
    app.schedule("free", report.message("free"), every=60)
    for name in "abcde":
        app.schedule(name, report.message("changed"), every=30, connection=connection)
    clock.advance(60)
    assert decide_due(app.store).fired == 1
    assert [task.args for task in app.tasks()] == [["free"]]


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_read_only_transaction_is_named(database):
    app, connection = database
    connection.execute("SET TRANSACTION READ ONLY")
    with pytest.raises(TransportError, match="your transaction is read-only"):
        app.ref("report").using(connection=connection).enqueue()


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_command_timeout_of_asyncpg_is_named(database):
    app, key_holder = database
    report = app.ref("report").using(key="daily")
    report.using(connection=key_holder).enqueue()

    async def enqueue_same_key():
        connection = await asyncpg.connect(host=postgres_server().folder, user="postgres", command_timeout=2)
        try:
            async with connection.transaction():
                await report.using(connection=connection).aenqueue()
        finally:
            await connection.close()

    with pytest.raises(TransportError, match="command_timeout has expired"):
        asyncio.run(enqueue_same_key())
