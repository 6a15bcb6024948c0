"""An enqueue in the user's own transaction: the task exists if and only if it commits."""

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
from taskmq._stores.base import Maintain, Wait
from taskmq._stores.registry import open_schema
from taskmq.errors import IdempotencyConflict, InvalidArgument, QueueFull, TaskMQError
from taskmq.schedules import list_schedules
from taskmq.task import Ref
from taskmq.testing import Sandbox
from tests.stores.sql.helpers import claim, work_off
from tests.support.mariadb_server import MariadbServer, mariadb_server
from tests.support.mysqldb import need_mysqldb
from tests.support.sql_servers import PostgresServer, postgres_server
from tests.support.waiting import until

Open = Callable[[], Any]


class SharedDatabase:
    """A store's URL, and ways to its database that users have."""

    def __init__(self, url: str, ways: dict[str, Open]) -> None:
        self.app = App(Config(url=url))
        self.ways = ways
        self.send: Ref = self.app.ref("h", queue="q")
        self.send.enqueue()
        work_off(self.app.store)


def _dict_rows(cursor: sqlite3.Cursor, row: tuple[Any, ...]) -> dict[str, Any]:
    return {column[0]: value for column, value in zip(cursor.description, row, strict=True)}


def sqlite(folder: Path) -> SharedDatabase:
    file = folder / "q.db"

    def dictionaries() -> sqlite3.Connection:
        connection = sqlite3.connect(file)
        connection.row_factory = _dict_rows
        return connection

    engine = sqlalchemy.create_engine(f"sqlite:///{file}", poolclass=sqlalchemy.NullPool)
    return SharedDatabase(
        f"sqlite:///{file}?synchronous=off",
        {
            "driver": lambda: sqlite3.connect(file),
            "driver with dictionaries": dictionaries,
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


def postgresql(server: PostgresServer) -> SharedDatabase:
    schema = server.place(uuid.uuid4().hex)
    url = server.url(schema)
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://",
        creator=lambda: psycopg.connect(server.dsn(), options=f"-csearch_path={schema}"),
        poolclass=sqlalchemy.NullPool,
    )
    return SharedDatabase(
        url,
        {
            "driver": lambda: psycopg.connect(server.dsn(), options=f"-csearch_path={schema}"),
            "driver with dictionaries": lambda: psycopg.connect(server.dsn(), row_factory=dict_row),
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


def with_psycopg2(server: PostgresServer) -> SharedDatabase:
    schema = server.place(uuid.uuid4().hex)
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg2://", creator=lambda: psycopg2.connect(server.dsn()), poolclass=sqlalchemy.NullPool
    )
    return SharedDatabase(
        server.url(schema).replace("postgresql:", "postgresql+psycopg2:"),
        {
            "driver": lambda: psycopg2.connect(server.dsn(), options=f"-csearch_path={schema}"),
            "driver with dictionaries": lambda: psycopg2.connect(server.dsn(), cursor_factory=RealDictCursor),
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


def mariadb(server: MariadbServer) -> SharedDatabase:
    database = server.place(uuid.uuid4().hex)
    parameters = {"unix_socket": server.socket, "user": "root", "database": database, "charset": "utf8mb4"}
    engine = sqlalchemy.create_engine(
        "mysql+pymysql://", creator=lambda: pymysql.connect(**parameters), poolclass=sqlalchemy.NullPool
    )
    return SharedDatabase(
        server.url(database),
        {
            "driver": lambda: pymysql.connect(**parameters),
            "driver with dictionaries": lambda: pymysql.connect(**parameters, cursorclass=DictCursor),
            "sqlalchemy": engine.connect,
            "sqlalchemy session": lambda: OrmSession(engine),
        },
    )


@pytest.fixture(params=["sqlite", "postgresql", "psycopg2", "mariadb"])
def shared_db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SharedDatabase]:
    if request.param == "sqlite":
        shared_db = sqlite(tmp_path)
    elif request.param == "mariadb":
        shared_db = mariadb(mariadb_server())
    elif request.param == "psycopg2":
        shared_db = with_psycopg2(postgres_server())
    else:
        shared_db = postgresql(postgres_server())
    yield shared_db
    shared_db.app.close()


@contextmanager
def opened(shared_db: SharedDatabase, connection_kind: str) -> Iterator[Any]:
    with closing(shared_db.ways[connection_kind]()) as connection:
        yield connection


@pytest.mark.parametrize("earlier_calls", [0, 40])
def test_one_transaction_can_repeat_an_external_id(shared_db: SharedDatabase, earlier_calls: int) -> None:
    with opened(shared_db, "driver") as connection:
        send = shared_db.send.using(connection=connection)
        for _ in range(earlier_calls):  # PostgreSQL uses no savepoints in a long transaction
            send.enqueue()
        ordered = send.using(external_id="order 7")
        first, repeated, second = (ordered.enqueue(number) for number in (1, 1, 2))
        messages = [shared_db.send.using(key="k").message(), shared_db.send.using(external_id="order 7").message(3)]
        batch = shared_db.app.enqueue_many(messages, connection=connection)
        connection.commit()
    assert (repeated.id, repeated.duplicate) == (first.id, True)
    assert not any(handle.duplicate for handle in (first, second, *batch))
    assert sorted(task.args for task in shared_db.app.by_external_id("order 7")) == [[1], [2], [3]]
    assert shared_db.app.store.stats(["q"])[0].ready == len(work_off(shared_db.app.store)) == earlier_calls + 4


def test_repeated_batch_finds_committed_and_uncommitted_external_ids(shared_db: SharedDatabase) -> None:
    calls = [("a", 1), ("b", 1), ("a", 2), ("b", 2), ("c", 1)]
    messages = [shared_db.send.using(external_id=external_id).message(number) for external_id, number in calls]
    committed = shared_db.app.enqueue_many(messages[:1])
    with opened(shared_db, "driver") as connection:
        uncommitted = shared_db.app.enqueue_many(messages[1:], connection=connection)
        repeated = shared_db.app.enqueue_many(messages, connection=connection)
        connection.commit()
    task_ids = [handle.id for handle in (*committed, *uncommitted)]
    assert [(handle.id, handle.duplicate) for handle in repeated] == [(task_id, True) for task_id in task_ids]
    assert sorted(work_off(shared_db.app.store)) == sorted(task_ids)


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
    shared_db = SharedDatabase(server.url(database, scheme="mysql+mysqldb"), ways)
    for connection_kind in ways:
        with opened(shared_db, connection_kind) as connection:
            shared_db.send.using(connection=connection, partition="!p").enqueue()
            connection.rollback()
            handle = shared_db.send.using(connection=connection, key=connection_kind).enqueue()
            connection.commit()
        assert list(work_off(shared_db.app.store)) == [handle.id]
    with closing(pymysql.connect(**parameters)) as other, pytest.raises(InvalidArgument, match="MySQLdb"):
        shared_db.send.using(connection=other).enqueue()
    with (
        closing(MySQLdb.connect(**parameters, autocommit=True)) as other,
        pytest.raises(InvalidArgument, match="autocommit"),
    ):
        shared_db.send.using(connection=other).enqueue()
    shared_db.app.close()


WAYS = ["driver", "driver with dictionaries", "sqlalchemy", "sqlalchemy session"]


@pytest.mark.parametrize("connection_kind", WAYS)
@pytest.mark.parametrize("options", [{}, {"partition": "!p"}, {"key": "k"}, {"delay": 60}], ids=str)
def test_task_exists_after_commit(shared_db: SharedDatabase, connection_kind: str, options: dict[str, Any]) -> None:
    with opened(shared_db, connection_kind) as connection:
        handle = shared_db.send.using(connection=connection, **options).enqueue()
        assert shared_db.app.store.get([handle.id]) == [None]
        connection.commit()
    (info,) = shared_db.app.store.get([handle.id])
    assert info is not None
    stats = shared_db.app.store.stats(["q"])[0]
    assert stats.ready + stats.scheduled == 1


@pytest.mark.parametrize("connection_kind", WAYS)
@pytest.mark.parametrize("options", [{}, {"partition": "!p"}, {"key": "k"}], ids=str)
def test_rollback_leaves_no_task(shared_db: SharedDatabase, connection_kind: str, options: dict[str, Any]) -> None:
    with opened(shared_db, connection_kind) as connection:
        handle = shared_db.send.using(connection=connection, **options).enqueue()
        connection.rollback()
    assert shared_db.app.store.get([handle.id]) == [None]
    assert shared_db.app.store.stats(["q"])[0].ready == 0
    assert shared_db.app.store.partitions("q") == []
    assert claim(shared_db.app.store) == []
    assert not shared_db.send.using(**options).enqueue().duplicate


@pytest.mark.parametrize("connection_kind", WAYS)
def test_rejected_enqueue_preserves_transaction(shared_db: SharedDatabase, connection_kind: str) -> None:
    shared_db.send.using(key="k").enqueue()
    work_off(shared_db.app.store)
    with opened(shared_db, connection_kind) as connection:
        first = shared_db.send.using(connection=connection).enqueue()
        with pytest.raises(IdempotencyConflict):
            shared_db.send.using(key="k", priority=9, connection=connection).enqueue()
        connection.commit()
    assert [delivery.id for delivery in claim(shared_db.app.store)] == [first.id]


def test_labels_do_not_affect_idempotency_in_transaction(shared_db: SharedDatabase) -> None:
    """A key that the transaction itself has just taken is known again with other headers; what differs is named."""
    with opened(shared_db, "driver") as connection:
        send = shared_db.send.using(connection=connection, key="k")
        first = send.using(headers={"span": "1"}).enqueue()
        assert send.using(headers={"span": "2"}, tags=["t"]).enqueue().id == first.id
        with pytest.raises(IdempotencyConflict) as conflict:
            send.using(priority=9).enqueue()
        assert conflict.value.differs == ("priority",)
        connection.commit()
    assert list(work_off(shared_db.app.store)) == [first.id]


def test_multiple_enqueues_share_transaction(shared_db: SharedDatabase) -> None:
    with opened(shared_db, "driver") as connection:
        shared_db.app.enqueue_many([shared_db.send.message() for _ in range(30)], connection=connection)
        shared_db.app.enqueue_many(
            [shared_db.send.using(partition="p").message() for _ in range(5)], connection=connection
        )
        connection.commit()
    assert len(work_off(shared_db.app.store)) == 35


def test_a_waiting_worker_is_woken_by_the_commit(shared_db: SharedDatabase) -> None:
    store = shared_db.app.store
    store.wait(Wait(queues=["q"], timeout=0.3))
    woken: list[float] = []

    def waiting() -> None:
        if store.wait(Wait(queues=["q"], timeout=10)):
            woken.append(time.monotonic())

    with opened(shared_db, "driver") as connection:
        shared_db.send.using(connection=connection).enqueue()
        thread = threading.Thread(target=waiting)
        thread.start()
        time.sleep(0.3)
        committed = time.monotonic()
        connection.commit()
        thread.join()
    assert woken
    assert 0 <= woken[0] - committed < 0.8


@pytest.mark.parametrize("shared_db", ["postgresql", "mariadb"], indirect=True)  # a file has one writer
def test_open_transaction_does_not_block_others(shared_db: SharedDatabase) -> None:
    with opened(shared_db, "driver") as connection:
        own_task = shared_db.send.using(connection=connection).enqueue()
        other_ids = {shared_db.send.enqueue().id for _ in range(40)}
        assert set(work_off(shared_db.app.store)) == other_ids
        connection.commit()
    assert list(work_off(shared_db.app.store)) == [own_task.id]
    shared_db.app.store.maintain(Maintain())
    assert shared_db.app.store.stats(["q"])[0].ready == 0


def test_invalid_connection_is_rejected(shared_db: SharedDatabase, tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="connection is a"):
        shared_db.send.using(connection=object()).enqueue()
    with closing(shared_db.ways["driver"]()) as connection:
        if shared_db.app.store.name == "sqlite":
            connection.isolation_level = None
        elif shared_db.app.store.name == "mysql":
            connection.autocommit(True)
        else:
            connection.autocommit = True
        with pytest.raises(InvalidArgument, match="autocommit"):
            shared_db.send.using(connection=connection).enqueue()
    if shared_db.app.store.name == "sqlite":
        with (
            closing(sqlite3.connect(tmp_path / "other.db")) as other,
            pytest.raises(InvalidArgument, match=r"other\.db"),
        ):
            shared_db.send.using(connection=other).enqueue()


@pytest.mark.parametrize("autocommit", [True, False])
@pytest.mark.parametrize("ending", ["COMMIT", "ROLLBACK"])
def test_sqlite_connection_with_the_attribute_autocommit(tmp_path: Path, autocommit: bool, ending: str) -> None:
    with App(f"sqlite:///{tmp_path}/q.db") as app:
        _ = app.store
        with closing(sqlite3.connect(tmp_path / "q.db", autocommit=autocommit)) as connection:
            send = app.ref("h", connection=connection)
            if autocommit:
                with pytest.raises(InvalidArgument, match="autocommit"):
                    send.enqueue()
                assert not connection.in_transaction
                connection.execute("BEGIN IMMEDIATE")
            send.enqueue()
            connection.execute(ending)
        assert len(list(app.tasks())) == (ending == "COMMIT")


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


@pytest.mark.parametrize("shared_db", ["postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize(("old", "new"), [("strict", "aging"), ("aging", "strict")])
def test_a_partition_keeps_its_order_when_that_of_its_queue_changes(
    shared_db: SharedDatabase, old: str, new: str
) -> None:
    """A task whose transaction is open during the change runs between the one before it and the one behind it."""
    store, send = shared_db.app.store, shared_db.send.using(partition="!x")
    store.change_queue("q", {"order": old})
    sent = [send.enqueue()]
    with closing(shared_db.ways["driver"]()) as connection:
        sent.append(send.using(connection=connection).enqueue())
        store.change_queue("q", {"order": new})
        connection.commit()
    sent.append(send.enqueue())
    assert [delivery.id for delivery in claim(store)] == [handle.id for handle in sent]


def test_session_without_default_bind_uses_its_only_engine(shared_db):
    engine, other = shared_db.ways["sqlalchemy session"]().bind, sqlalchemy.create_engine("sqlite://")
    orders, users = (sqlalchemy.Table(name, sqlalchemy.MetaData()) for name in ("orders", "users"))
    with OrmSession(binds={orders: engine, users: engine}) as session:
        handle = shared_db.send.using(connection=session).enqueue()
        session.commit()
    assert list(work_off(shared_db.app.store)) == [handle.id]
    with OrmSession(binds={orders: engine, users: other}) as session, pytest.raises(InvalidArgument, match="2 binds"):
        shared_db.send.using(connection=session).enqueue()


@pytest.mark.parametrize("shared_db", ["postgresql", "mariadb"], indirect=True)
def test_aenqueue_uses_the_scoped_session_of_the_calling_thread(shared_db):
    scoped = scoped_session(sessionmaker(shared_db.ways["sqlalchemy session"]().bind))
    handle = asyncio.run(shared_db.send.using(connection=scoped).aenqueue())
    scoped.commit()
    scoped.remove()
    assert list(work_off(shared_db.app.store)) == [handle.id]


@pytest.mark.parametrize("shared_db", ["psycopg2"], indirect=True)
def test_psycopg2_block_is_a_transaction_in_autocommit_mode(shared_db):
    with opened(shared_db, "driver") as connection:
        connection.autocommit = True
        with connection:
            handle = shared_db.send.using(connection=connection).enqueue()
            assert shared_db.app.store.get([handle.id]) == [None]
    assert list(work_off(shared_db.app.store)) == [handle.id]


@pytest.mark.parametrize("shared_db", ["postgresql"], indirect=True)
def test_psycopg_raw_cursors_work_and_pipeline_mode_is_rejected(shared_db):
    shared_db.app.queue("bounded").configure(max_queued=5)
    with opened(shared_db, "driver") as connection:
        connection.cursor_factory = psycopg.RawCursor
        send = shared_db.send.using(connection=connection, key="k")
        handles = [send.enqueue(), send.using(queue="bounded").enqueue()]
        with connection.pipeline(), pytest.raises(InvalidArgument, match="pipeline mode"):
            send.enqueue()
        connection.commit()
    assert None not in shared_db.app.store.get([handle.id for handle in handles])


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


@pytest.mark.parametrize("shared_db", ["postgresql", "psycopg2"], indirect=True)
def test_server_error_leaves_the_transaction_usable(shared_db):
    with opened(shared_db, "driver") as holder, opened(shared_db, "driver") as connection:
        shared_db.send.using(connection=holder, key="k").enqueue()
        committed = shared_db.send.using(connection=connection).enqueue()
        connection.cursor().execute("SET lock_timeout='10ms'")
        with pytest.raises(TaskMQError, match="lock timeout"):
            shared_db.send.using(connection=connection, key="k").enqueue()
        connection.commit()
    assert list(work_off(shared_db.app.store)) == [committed.id]


@pytest.mark.parametrize("shared_db", ["postgresql"], indirect=True)
def test_rejected_transaction_does_not_keep_workers_from_a_full_queue(shared_db):
    shared_db.app.queue("q").configure(max_queued=1)
    shared_db.send.enqueue()
    with opened(shared_db, "driver") as connection:
        send = shared_db.send.using(connection=connection, key="k")
        with pytest.raises(QueueFull):
            send.enqueue()
        work_off(shared_db.app.store)
        assert not send.enqueue().duplicate
        assert send.enqueue().duplicate


def test_age_of_a_task_that_is_not_promoted_yet_counts_from_its_enqueue(shared_db: SharedDatabase) -> None:
    with opened(shared_db, "driver") as connection:
        handle = shared_db.send.using(connection=connection, partition="p").enqueue()
        connection.commit()
    age = shared_db.app.store.stats(["q"])[0].oldest_ready_age
    assert 0 <= age <= shared_db.app.store.now() - handle.info().created_at


def stored_intervals(app):
    return {info.name: info.version.definition.trigger.every // 1_000_000 for info in list_schedules(app.store)}


@pytest.mark.parametrize("connection_kind", ["driver with dictionaries", "sqlalchemy session"])
def test_schedule_is_created_and_changed_with_the_transaction(shared_db, connection_kind):
    app, message = shared_db.app, shared_db.send.message()
    with opened(shared_db, connection_kind) as connection:
        app.schedule("a", message, every=60, connection=connection)
        connection.rollback()
        assert stored_intervals(app) == {}
        for seconds in (60, 60, 120):
            app.schedule("a", message, every=seconds, connection=connection)
        connection.commit()
        app.schedule("a", message, every=180, connection=connection)
        connection.rollback()
    assert stored_intervals(app) == {"a": 120}


def test_schedule_is_paused_and_deleted_with_the_transaction(shared_db):
    schedule = shared_db.app.schedule("a", shared_db.send.message(), every=60)
    with opened(shared_db, "driver") as connection:
        schedule.pause(connection=connection)
        schedule.delete(connection=connection)
        connection.rollback()
        assert schedule.info().status == "waiting"
        schedule.delete(connection=connection)
        connection.commit()
    assert stored_intervals(shared_db.app) == {}


@pytest.mark.parametrize("shared_db", ["postgresql", "mariadb"], indirect=True)
def test_open_transactions_create_schedules_without_blocking_each_other(shared_db):
    app, message = shared_db.app, shared_db.send.message()
    with opened(shared_db, "driver") as first, opened(shared_db, "driver") as second:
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
        app.schedule("a").delete(connection=session)
        session.rollback()
        assert stored_intervals(app) == {"a": 60}


@pytest.mark.parametrize("shared_db", ["postgresql"], indirect=True)
def test_doctor_does_not_take_a_task_from_a_transaction_for_overdue(shared_db):
    store = shared_db.app.store
    with shared_db.app.worker(queues=["other"]):
        until(store.workers)
        (worker_info,) = store.workers()
    store.heartbeat(worker_info, 600_000_000)
    with opened(shared_db, "driver") as connection:
        shared_db.send.using(ordered_by="a", connection=connection).enqueue()
        connection.commit()
    assert [finding.text for finding in store.checkup() if finding.check == "housekeeping"] == []


def test_message_with_a_connection_is_never_stored_outside_the_transaction(tmp_path: Path) -> None:
    with App(f"sqlite:///{tmp_path}/shop.db") as app, closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert list(app.tasks()) == []
        bound = app.ref("confirm").using(connection=connection)
        with pytest.raises(InvalidArgument, match="pass connection= to enqueue_many"):
            app.enqueue_many([bound.message(1)])
        with pytest.raises(InvalidArgument, match=r"pass connection= to app\.schedule"):
            app.schedule("daily", bound.message(2), every="1d")
        connection.execute("BEGIN")
        app.enqueue_many([bound.message(3)], connection=connection)
        connection.rollback()
        app.enqueue_many([bound.using(connection=None).message(4)])
        assert [task.args for task in app.tasks()] == [[4]]
