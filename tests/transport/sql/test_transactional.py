"""A publish in the user's own transaction: the task exists if and only if it commits."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import psycopg2
import pymysql
import pytest
import sqlalchemy
from psycopg.rows import dict_row
from psycopg2.extras import RealDictCursor
from pymysql.cursors import DictCursor
from sqlalchemy.orm import Session as OrmSession
from sqlalchemy.orm import scoped_session, sessionmaker

from taskmq import App, Config, QueueConfig
from taskmq.errors import IdempotencyConflict, InvalidArgument, QueueFull, TaskMQError
from taskmq.schedules import list_schedules
from taskmq.task import Ref
from taskmq.testing import Sandbox
from taskmq.testing.mariadb_server import MariadbServer, mariadb_server
from taskmq.testing.mysqldb import need_mysqldb
from taskmq.testing.sql_servers import PostgresServer, postgres_server
from taskmq.transport.base import Maintain, Wait
from taskmq.transport.registry import open_schema
from tests.support.waiting import until
from tests.transport.sql.helpers import claim, work_off

Open = Callable[[], Any]


class Place:
    """A store's URL, and ways to its database that users have."""

    def __init__(self, url: str, ways: dict[str, Open]) -> None:
        self.app = App(Config(url=url))
        self.ways = ways
        self.send: Ref = self.app.ref("h", queue="q")
        self.send.enqueue()
        work_off(self.app.store)


def _dict_rows(cursor: sqlite3.Cursor, row: tuple[Any, ...]) -> dict[str, Any]:
    return {column[0]: value for column, value in zip(cursor.description, row, strict=True)}


def sqlite(folder: Path) -> Place:
    file = folder / "q.db"

    def dictionaries() -> sqlite3.Connection:
        connection = sqlite3.connect(file)
        connection.row_factory = _dict_rows
        return connection

    engine = sqlalchemy.create_engine(f"sqlite:///{file}", poolclass=sqlalchemy.NullPool)
    return Place(
        f"sqlite:///{file}?synchronous=off",
        {
            "driver": lambda: sqlite3.connect(file),
            "driver with dictionaries": dictionaries,
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


def postgresql(server: PostgresServer) -> Place:
    schema = server.place(uuid.uuid4().hex)
    url = server.url(schema)
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://",
        creator=lambda: psycopg.connect(server.dsn(), options=f"-csearch_path={schema}"),
        poolclass=sqlalchemy.NullPool,
    )
    return Place(
        url,
        {
            "driver": lambda: psycopg.connect(server.dsn(), options=f"-csearch_path={schema}"),
            "driver with dictionaries": lambda: psycopg.connect(server.dsn(), row_factory=dict_row),
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


def with_psycopg2(server: PostgresServer) -> Place:
    schema = server.place(uuid.uuid4().hex)
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg2://", creator=lambda: psycopg2.connect(server.dsn()), poolclass=sqlalchemy.NullPool
    )
    return Place(
        server.url(schema).replace("postgresql:", "postgresql+psycopg2:"),
        {
            "driver": lambda: psycopg2.connect(server.dsn(), options=f"-csearch_path={schema}"),
            "driver with dictionaries": lambda: psycopg2.connect(server.dsn(), cursor_factory=RealDictCursor),
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


def mariadb(server: MariadbServer) -> Place:
    database = server.place(uuid.uuid4().hex)
    parameters = {"unix_socket": server.socket, "user": "root", "database": database, "charset": "utf8mb4"}
    engine = sqlalchemy.create_engine(
        "mysql+pymysql://", creator=lambda: pymysql.connect(**parameters), poolclass=sqlalchemy.NullPool
    )
    return Place(
        server.url(database),
        {
            "driver": lambda: pymysql.connect(**parameters),
            "driver with dictionaries": lambda: pymysql.connect(**parameters, cursorclass=DictCursor),
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


@pytest.fixture(params=["sqlite", "postgresql", "psycopg2", "mariadb"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    if request.param == "sqlite":
        place = sqlite(tmp_path)
    elif request.param == "mariadb":
        place = mariadb(mariadb_server())
    elif request.param == "psycopg2":
        place = with_psycopg2(postgres_server())
    else:
        place = postgresql(postgres_server())
    yield place
    place.app.close()


@contextmanager
def opened(place: Place, connection_kind: str) -> Iterator[Any]:
    with closing(place.ways[connection_kind]()) as connection:
        yield connection


def test_transactional_enqueue_works_with_mysqlclient() -> None:
    need_mysqldb()
    import MySQLdb

    server = mariadb_server()
    database = server.place(uuid.uuid4().hex)
    parameters = {"unix_socket": server.socket, "user": "root", "database": database, "charset": "utf8mb4"}
    engine = sqlalchemy.create_engine(
        "mysql+mysqldb://", creator=lambda: MySQLdb.connect(**parameters), poolclass=sqlalchemy.NullPool
    )
    ways: dict[str, Open] = {"driver": lambda: MySQLdb.connect(**parameters), "sqlalchemy": engine.connect}
    place = Place(server.url(database, scheme="mysql+mysqldb"), ways)
    for connection_kind in ways:
        with opened(place, connection_kind) as connection:
            place.send.using(connection=connection, partition="!p").enqueue()
            connection.rollback()
            handle = place.send.using(connection=connection, key=connection_kind).enqueue()
            connection.commit()
        assert list(work_off(place.app.store)) == [handle.id]
    with closing(pymysql.connect(**parameters)) as other, pytest.raises(InvalidArgument, match="MySQLdb"):
        place.send.using(connection=other).enqueue()
    with (
        closing(MySQLdb.connect(**parameters, autocommit=True)) as other,
        pytest.raises(InvalidArgument, match="autocommit"),
    ):
        place.send.using(connection=other).enqueue()
    place.app.close()


WAYS = ["driver", "driver with dictionaries", "sqlalchemy", "sqlalchemy session"]


@pytest.mark.parametrize("connection_kind", WAYS)
@pytest.mark.parametrize("options", [{}, {"partition": "!p"}, {"key": "k"}, {"delay": 60}], ids=str)
def test_task_exists_after_commit(place: Place, connection_kind: str, options: dict[str, Any]) -> None:
    with opened(place, connection_kind) as connection:
        handle = place.send.using(connection=connection, **options).enqueue()
        assert place.app.store.get([handle.id]) == [None]
        connection.commit()
    (info,) = place.app.store.get([handle.id])
    assert info is not None
    stats = place.app.store.stats(["q"])[0]
    assert stats.ready + stats.scheduled == 1


@pytest.mark.parametrize("connection_kind", WAYS)
@pytest.mark.parametrize("options", [{}, {"partition": "!p"}, {"key": "k"}], ids=str)
def test_rollback_leaves_no_task(place: Place, connection_kind: str, options: dict[str, Any]) -> None:
    with opened(place, connection_kind) as connection:
        handle = place.send.using(connection=connection, **options).enqueue()
        connection.rollback()
    assert place.app.store.get([handle.id]) == [None]
    assert place.app.store.stats(["q"])[0].ready == 0
    assert place.app.store.partitions("q") == []
    assert claim(place.app.store) == []
    assert not place.send.using(**options).enqueue().duplicate


@pytest.mark.parametrize("connection_kind", WAYS)
def test_rejected_enqueue_preserves_transaction(place: Place, connection_kind: str) -> None:
    place.send.using(key="k").enqueue()
    work_off(place.app.store)
    with opened(place, connection_kind) as connection:
        first = place.send.using(connection=connection).enqueue()
        with pytest.raises(IdempotencyConflict):
            place.send.using(key="k", priority=9, connection=connection).enqueue()
        connection.commit()
    assert [delivery.id for delivery in claim(place.app.store)] == [first.id]


def test_labels_do_not_affect_idempotency_in_transaction(place: Place) -> None:
    """A key that the transaction itself has just taken is known again with other headers; what differs is named."""
    with opened(place, "driver") as connection:
        send = place.send.using(connection=connection, key="k")
        first = send.using(headers={"span": "1"}).enqueue()
        assert send.using(headers={"span": "2"}, tags=["t"]).enqueue().id == first.id
        with pytest.raises(IdempotencyConflict) as conflict:
            send.using(priority=9).enqueue()
        assert conflict.value.differs == ("priority",)
        connection.commit()
    assert list(work_off(place.app.store)) == [first.id]


def test_multiple_enqueues_share_transaction(place: Place) -> None:
    with opened(place, "driver") as connection:
        place.app.enqueue_many([place.send.message() for _ in range(30)], connection=connection)
        place.app.enqueue_many([place.send.using(partition="p").message() for _ in range(5)], connection=connection)
        connection.commit()
    assert len(work_off(place.app.store)) == 35


def test_a_waiting_worker_is_woken_by_the_commit(place: Place) -> None:
    store = place.app.store
    store.wait(Wait(queues=["q"], timeout=0.3))
    woken: list[float] = []

    def waiting() -> None:
        if store.wait(Wait(queues=["q"], timeout=10)):
            woken.append(time.monotonic())

    with opened(place, "driver") as connection:
        place.send.using(connection=connection).enqueue()
        thread = threading.Thread(target=waiting)
        thread.start()
        time.sleep(0.3)
        committed = time.monotonic()
        connection.commit()
        thread.join()
    assert woken
    assert 0 <= woken[0] - committed < 0.8


@pytest.mark.parametrize("place", ["postgresql", "mariadb"], indirect=True)  # a file has one writer
def test_open_transaction_does_not_block_others(place: Place) -> None:
    with opened(place, "driver") as connection:
        own_task = place.send.using(connection=connection).enqueue()
        other_ids = {place.send.enqueue().id for _ in range(40)}
        assert set(work_off(place.app.store)) == other_ids
        connection.commit()
    assert list(work_off(place.app.store)) == [own_task.id]
    place.app.store.maintain(Maintain())
    assert place.app.store.stats(["q"])[0].ready == 0


def test_invalid_connection_is_rejected(place: Place, tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="connection is a"):
        place.send.using(connection=object()).enqueue()
    with closing(place.ways["driver"]()) as connection:
        if place.app.store.name == "sqlite":
            connection.isolation_level = None
        elif place.app.store.name == "mysql":
            connection.autocommit(True)
        else:
            connection.autocommit = True
        with pytest.raises(InvalidArgument, match="autocommit"):
            place.send.using(connection=connection).enqueue()
    if place.app.store.name == "sqlite":
        with (
            closing(sqlite3.connect(tmp_path / "other.db")) as other,
            pytest.raises(InvalidArgument, match=r"other\.db"),
        ):
            place.send.using(connection=other).enqueue()


def test_non_sql_store_rejects_connection() -> None:
    with closing(App(Config(url="memory://"))) as app, pytest.raises(InvalidArgument, match="requires a SQL store"):
        app.ref("h").using(connection=object()).enqueue()


def test_the_first_use_of_an_app_may_be_in_a_transaction(tmp_path: Path) -> None:
    """Opening a SQLite store whose queues are configured needs no place among the writers, which the user has."""
    settings = {"url": f"sqlite:///{tmp_path}/q.db?timeout=0", "queues": {"q": QueueConfig(weight=2)}}
    with App(**settings) as app:
        _ = app.store
    with closing(sqlite3.connect(tmp_path / "q.db", isolation_level=None)) as connection, App(**settings) as app:
        connection.execute("BEGIN IMMEDIATE")
        handle = app.ref("h", queue="q", connection=connection).enqueue()
        connection.execute("COMMIT")
        assert handle.state() == "QUEUED"


@pytest.mark.parametrize("place", ["postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize(("old", "new"), [("strict", "aging"), ("aging", "strict")])
def test_a_partition_keeps_its_order_when_that_of_its_queue_changes(place: Place, old: str, new: str) -> None:
    """A task whose transaction is open during the change runs between the one before it and the one behind it."""
    store, send = place.app.store, place.send.using(partition="!x")
    store.change_queue("q", {"order": old})
    sent = [send.enqueue()]
    with closing(place.ways["driver"]()) as connection:
        sent.append(send.using(connection=connection).enqueue())
        store.change_queue("q", {"order": new})
        connection.commit()
    sent.append(send.enqueue())
    assert [delivery.id for delivery in claim(store)] == [handle.id for handle in sent]


def test_session_without_default_bind_uses_its_only_engine(place):
    engine, other = place.ways["sqlalchemy session"]().bind, sqlalchemy.create_engine("sqlite://")
    orders, users = (sqlalchemy.Table(name, sqlalchemy.MetaData()) for name in ("orders", "users"))
    with OrmSession(binds={orders: engine, users: engine}) as session:
        handle = place.send.using(connection=session).enqueue()
        session.commit()
    assert list(work_off(place.app.store)) == [handle.id]
    with OrmSession(binds={orders: engine, users: other}) as session, pytest.raises(InvalidArgument, match="2 binds"):
        place.send.using(connection=session).enqueue()


@pytest.mark.parametrize("place", ["postgresql", "mariadb"], indirect=True)
def test_aenqueue_uses_the_scoped_session_of_the_calling_thread(place):
    scoped = scoped_session(sessionmaker(place.ways["sqlalchemy session"]().bind))
    handle = asyncio.run(place.send.using(connection=scoped).aenqueue())
    scoped.commit()
    scoped.remove()
    assert list(work_off(place.app.store)) == [handle.id]


@pytest.mark.parametrize("place", ["psycopg2"], indirect=True)
def test_psycopg2_block_is_a_transaction_in_autocommit_mode(place):
    with opened(place, "driver") as connection:
        connection.autocommit = True
        with connection:
            handle = place.send.using(connection=connection).enqueue()
            assert place.app.store.get([handle.id]) == [None]
    assert list(work_off(place.app.store)) == [handle.id]


@pytest.mark.parametrize("place", ["postgresql"], indirect=True)
def test_psycopg_raw_cursors_work_and_pipeline_mode_is_rejected(place):
    place.app.queue("bounded").configure(max_queued=5)
    with opened(place, "driver") as connection:
        connection.cursor_factory = psycopg.RawCursor
        send = place.send.using(connection=connection, key="k")
        handles = [send.enqueue(), send.using(queue="bounded").enqueue()]
        with connection.pipeline(), pytest.raises(InvalidArgument, match="pipeline mode"):
            send.enqueue()
        connection.commit()
    assert None not in place.app.store.get([handle.id for handle in handles])


@pytest.mark.parametrize("connect", [psycopg.connect, psycopg2.connect], ids=["psycopg", "psycopg2"])
def test_enqueue_in_transaction_on_sql_ascii_database(server, connect):
    database = f"ascii_{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {database} ENCODING SQL_ASCII TEMPLATE template0")
    open_schema(server.url(database=database)).up()
    with App(server.url(database=database)) as app, closing(connect(server.dsn(database))) as connection:
        send = app.ref("h", connection=connection, key="k")
        handle = send.enqueue("Zoë 🙂 '\\ %s {}")
        assert send.enqueue("Zoë 🙂 '\\ %s {}").id == handle.id
        connection.commit()
        assert app.get(handle.id).args == ["Zoë 🙂 '\\ %s {}"]
    server.execute(f"DROP DATABASE {database} WITH (FORCE)")


@pytest.mark.parametrize("place", ["postgresql", "psycopg2"], indirect=True)
def test_server_error_leaves_the_transaction_usable(place):
    with opened(place, "driver") as holder, opened(place, "driver") as connection:
        place.send.using(connection=holder, key="k").enqueue()
        committed = place.send.using(connection=connection).enqueue()
        connection.cursor().execute("SET lock_timeout='10ms'")
        with pytest.raises(TaskMQError, match="lock timeout"):
            place.send.using(connection=connection, key="k").enqueue()
        connection.commit()
    assert list(work_off(place.app.store)) == [committed.id]


@pytest.mark.parametrize("place", ["postgresql"], indirect=True)
def test_rejected_transaction_does_not_keep_workers_from_a_full_queue(place):
    place.app.queue("q").configure(max_queued=1)
    place.send.enqueue()
    with opened(place, "driver") as connection:
        send = place.send.using(connection=connection, key="k")
        with pytest.raises(QueueFull):
            send.enqueue()
        work_off(place.app.store)
        assert not send.enqueue().duplicate
        assert send.enqueue().duplicate


def test_age_of_a_task_that_is_not_promoted_yet_counts_from_its_enqueue(place: Place) -> None:
    with opened(place, "driver") as connection:
        handle = place.send.using(connection=connection, partition="p").enqueue()
        connection.commit()
    age = place.app.store.stats(["q"])[0].oldest_ready_age
    assert 0 <= age <= place.app.store.now() - handle.info().created_at


def stored_intervals(app):
    return {info.name: info.version.definition.trigger.every // 1_000_000 for info in list_schedules(app.store)}


@pytest.mark.parametrize("connection_kind", ["driver with dictionaries", "sqlalchemy session"])
def test_schedule_is_created_and_changed_with_the_transaction(place, connection_kind):
    app, message = place.app, place.send.message()
    with opened(place, connection_kind) as connection:
        app.schedule("a", message, every=60, connection=connection)
        connection.rollback()
        assert stored_intervals(app) == {}
        for seconds in (60, 60, 120):
            app.schedule("a", message, every=seconds, connection=connection)
        connection.commit()
        app.schedule("a", message, every=180, connection=connection)
        connection.rollback()
    assert stored_intervals(app) == {"a": 120}


@pytest.mark.parametrize("place", ["postgresql", "mariadb"], indirect=True)
def test_open_transactions_create_schedules_without_blocking_each_other(place):
    app, message = place.app, place.send.message()
    with opened(place, "driver") as first, opened(place, "driver") as second:
        app.schedule("a", message, every=60, connection=first)
        app.schedule("b", message, every=60, connection=second)
        first.commit()
        second.commit()
    assert stored_intervals(app) == {"a": 60, "b": 60}


def test_schedule_in_a_sandbox_follows_a_rollback_and_other_stores_reject_a_connection():
    app = App("memory://")
    message = app.ref("h").message()
    with pytest.raises(InvalidArgument, match="requires a SQL store"):
        app.schedule("a", message, every=60, connection=object())
    with Sandbox(app), OrmSession(sqlalchemy.create_engine("sqlite://")) as session:
        app.schedule("a", message, every=60, connection=session)
        session.commit()
        app.schedule("a", message, every=120, connection=session)
        app.schedule("a", message, every=180, connection=session)
        app.schedule("b", message, every=60, connection=session)
        app.schedule("b", message, every=120, connection=session)
        session.rollback()
        assert stored_intervals(app) == {"a": 60}


@pytest.mark.parametrize("place", ["postgresql"], indirect=True)
def test_doctor_does_not_take_a_task_from_a_transaction_for_overdue(place):
    store = place.app.store
    with place.app.worker(queues=["other"]):
        until(store.workers)
        (worker_info,) = store.workers()
    store.heartbeat(worker_info, 600_000_000)
    with opened(place, "driver") as connection:
        place.send.using(ordered_by="a", connection=connection).enqueue()
        connection.commit()
    assert [finding.text for finding in store.checkup() if finding.check == "housekeeping"] == []
