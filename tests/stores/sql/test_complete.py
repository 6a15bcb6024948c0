"""``current().complete()``: a task succeeds if and only if the handler's transaction commits."""

import contextlib
import traceback
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from taskmq import App, InvalidArgument, LeaseLost, TaskState, TransportUnavailable, current
from taskmq import Retry as RetryPolicy
from taskmq._model.message import Delivery
from taskmq._stores.base import Extend, Maintain, Renewal, Settle, Settlement
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.operations import completion
from taskmq.outcome import Dead, Defer, Outcome, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.sql.helpers import claim, enqueue_all, message
from tests.support.mariadb_server import mariadb_server
from tests.support.signals import TIMEOUT
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

ASYNC_DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "psycopg": "postgresql+psycopg",
    "psycopg2": "postgresql+asyncpg",
    "mariadb": "mysql+aiomysql",
}
SERVERS = ["psycopg", "mariadb"]


class Database:
    """A store with a fake clock, and a SQLAlchemy engine for the same database with a table of credits."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.kind, self.credits = kind, f"credits_{uuid.uuid4().hex}"
        if kind == "sqlite":
            self.url = address = f"sqlite:///{folder / 'q.db'}"
        elif kind == "mariadb":
            name = mariadb_server().place(uuid.uuid4().hex)
            self.url = mariadb_server().url(name)
            address = f"mysql+pymysql://root@localhost/{name}?unix_socket={quote(mariadb_server().socket)}"
        else:
            self.url = postgres_server().url(postgres_server().place(uuid.uuid4().hex))
            address = f"postgresql+{kind}://postgres@/postgres?host={quote(postgres_server().folder)}"
        self.clock = FakeClock()
        self.store: Any = open_store(self.url, clock=self.clock)
        self.engine = sqlalchemy.create_engine(address, poolclass=sqlalchemy.NullPool)
        self.credit = text(f"INSERT INTO {self.credits} VALUES (1)")
        self.count = text(f"SELECT count(*) FROM {self.credits}")
        with self.engine.begin() as connection:
            connection.execute(text(f"CREATE TABLE {self.credits} (n int)"))

    def booked(self) -> Any:
        with self.engine.connect() as connection:
            return connection.scalar(self.count)

    def claimed(self, partition: str | None = None) -> Delivery:
        enqueue_all(self.store, message(partition=partition))
        return claim(self.store, 1)[0]

    def settle(self, delivery: Delivery, outcome: Outcome) -> Any:
        return self.store.settle(Settle(items=[Settlement(delivery, outcome)]))[0]

    def shown(self, delivery: Delivery) -> tuple[TaskState, Any, int]:
        (info,) = self.store.get([delivery.id])
        return info.state, info.result, info.attempt

    def close(self) -> None:
        self.store.close()
        with self.engine.begin() as connection:
            connection.execute(text(f"DROP TABLE {self.credits}"))


@pytest.fixture(params=list(ASYNC_DRIVERS))
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    with contextlib.closing(Database(request.param, tmp_path)) as database:
        yield database


def test_handler_is_repeated_after_a_rollback_and_never_after_a_commit(db: Database) -> None:
    with App(db.url) as app:
        failures: list[BaseException] = []
        app.hooks.add("failed", lambda context, error: failures.append(error))

        @app.task(retry=RetryPolicy(base=0.001))
        def credit() -> None:
            with Session(db.engine) as session, session.begin():
                session.execute(db.credit)
                current().complete(connection=session, result={"attempt": current().attempt})
                if current().attempt == 1:
                    raise OSError("before the commit")
            raise OSError("after the commit")

        with app.worker():
            assert credit.enqueue().result(TIMEOUT) == {"attempt": 2}
    assert (db.booked(), list(map(str, failures))) == (1, ["before the commit"])


def test_coroutine_completes_through_an_async_session(db: Database) -> None:
    engine = create_async_engine(db.engine.url.set(drivername=ASYNC_DRIVERS[db.kind]), poolclass=sqlalchemy.NullPool)
    with App(db.url) as app:

        @app.task(retry=RetryPolicy(max_attempts=1))
        async def credit() -> str:
            async with AsyncSession(engine) as session, session.begin():
                await session.execute(db.credit)
                await current().acomplete(session, result="booked")
            return "ignored"

        with app.worker(pool="asyncio"):
            assert credit.enqueue().result(TIMEOUT) == "booked"
    assert db.booked() == 1


def test_committed_task_succeeds_when_its_worker_dies(db: Database) -> None:
    """The heartbeat after the commit must not clear the mark, and the partition continues."""
    delivery = db.claimed("!account")
    enqueue_all(db.store, behind := message(partition="!account"))
    with db.engine.begin() as connection:
        assert db.store.complete_within(delivery, "7", connection)
    db.store.extend(Extend(items=[Renewal(delivery, True)]))
    assert db.shown(delivery) == (TaskState.RUNNING, None, 1)
    db.clock.advance(31)
    assert [delivery.id for delivery in claim(db.store)] == [behind.id]
    assert db.shown(delivery) == (TaskState.SUCCEEDED, 7, 1)


def test_every_outcome_after_the_commit_is_a_success(db: Database) -> None:
    for outcome in (Retry(0, "E"), Dead("failed"), Defer(0)):
        delivery = db.claimed()
        with db.engine.begin() as connection:
            assert db.store.complete_within(delivery, "null", connection)
        db.store.cancel([delivery.id])
        assert db.settle(delivery, outcome)
        assert db.shown(delivery) == (TaskState.SUCCEEDED, None, 1)


def test_worker_that_lost_the_task_cannot_complete_it(db: Database) -> None:
    stale = db.claimed()
    db.clock.advance(31)
    (current_delivery,) = claim(db.store)
    with db.engine.begin() as connection:  # even if the caller commits anyway
        assert not db.store.complete_within(stale, "1", connection)
    with db.engine.begin() as connection:
        assert db.store.complete_within(current_delivery, "2", connection)
    with db.engine.begin() as connection:
        assert not db.store.complete_within(current_delivery, "3", connection)
    assert db.settle(current_delivery, Defer(0))
    assert db.shown(stale)[:2] == (TaskState.SUCCEEDED, 2)


@pytest.mark.parametrize("db", SERVERS, indirect=True)
@pytest.mark.parametrize("commits", [True, False])
def test_open_transaction_keeps_its_task_and_delays_no_other(db: Database, commits: bool) -> None:
    """A frozen worker's transaction decides the task, whenever it ends."""
    delivery, other = db.claimed(), db.claimed()
    with db.engine.connect() as connection:
        assert db.store.complete_within(delivery, "7", connection)
        renewals = Extend(items=[Renewal(delivery, True), Renewal(other, True)])
        assert all(renewal.lease_until for renewal in db.store.extend(renewals))
        assert not db.settle(delivery, Defer(0))
        db.clock.advance(31)
        assert [delivery.id for delivery in claim(db.store)] == [other.id]
        assert not db.store.maintain(Maintain()).more
        connection.commit() if commits else connection.rollback()
    db.clock.advance(2)
    assert [delivery.id for delivery in claim(db.store)] == ([] if commits else [delivery.id])
    assert db.shown(delivery)[0] is (TaskState.SUCCEEDED if commits else TaskState.RUNNING)


@pytest.mark.parametrize("db", SERVERS, indirect=True)
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_heartbeat_after_the_snapshot_does_not_conflict(db: Database, level: str) -> None:
    delivery = db.claimed()
    with db.engine.execution_options(isolation_level=level).begin() as connection:
        if db.kind == "mariadb" and connection.execute(text("SHOW VARIABLES LIKE 'innodb_snapshot%'")).all():
            connection.execute(text("SET SESSION innodb_snapshot_isolation=ON"))
        connection.execute(db.count)
        db.clock.advance(1)
        db.store.extend(Extend(items=[Renewal(delivery, True)]))
        assert db.store.complete_within(delivery, "7", connection)
    db.clock.advance(31)
    assert claim(db.store) == []


@pytest.mark.parametrize("has_tables", [False, True])
def test_connection_to_another_postgresql_database_is_rejected(has_tables: bool) -> None:
    server, names = postgres_server(), [f"db_{uuid.uuid4().hex}" for _ in range(2)]
    for name in names:
        server.execute(f"CREATE DATABASE {name}")
    for name in names[: 1 + has_tables]:
        open_schema(server.url(database=name)).up()
    engine = sqlalchemy.create_engine(
        f"postgresql+psycopg://postgres@/{names[1]}?host={quote(server.folder)}", poolclass=sqlalchemy.NullPool
    )
    store: Any = open_store(server.url(database=names[0]))
    with contextlib.closing(store), engine.begin() as connection:
        enqueue_all(store, message())
        with pytest.raises(InvalidArgument, match="another database"):
            store.complete_within(claim(store)[0], "7", connection)
        assert connection.scalar(text("SELECT 1")) == 1


@pytest.mark.parametrize("db", SERVERS, indirect=True)
def test_lost_connection_is_not_reported_as_another_database(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    delivery, is_completing, is_mariadb = db.claimed(), completion._is_completing, db.kind == "mariadb"

    def check_after_disconnection(session: Any, task_id: str) -> bool:
        with db.engine.connect() as administrator:
            statement = "KILL {}" if is_mariadb else "SELECT pg_terminate_backend({})"
            administrator.execute(text(statement.format(connection_id)))
        until(lambda: not is_completing(session, task_id))
        return False

    monkeypatch.setattr(completion, "_is_completing", check_after_disconnection)
    with db.engine.connect() as connection:
        connection_id = connection.scalar(text("SELECT CONNECTION_ID()" if is_mariadb else "SELECT pg_backend_pid()"))
        with pytest.raises(TransportUnavailable) as raised:
            db.store.complete_within(delivery, "7", connection)
        connection.invalidate()
    assert "another database" not in "".join(traceback.format_exception(raised.value))


def test_unsuitable_connection_is_rejected(db: Database) -> None:
    delivery = db.claimed()
    with pytest.raises(InvalidArgument, match="needs connection="):
        db.store.complete_within(delivery, "7", None)
    with pytest.raises(InvalidArgument, match="this store takes"):
        db.store.complete_within(delivery, "7", object())
    assert db.settle(delivery, Retry(0))


def test_lease_lost_rolls_the_work_back(db: Database) -> None:
    with App(db.url) as app:
        raised: list[type] = []

        @app.task
        def credit() -> None:
            if current().epoch == 1:
                app.store.settle(Settle(items=[Settlement(current()._delivery, Defer(0))]))  # gives the task away
            try:
                with Session(db.engine) as session, session.begin():
                    session.execute(db.credit)
                    current().complete(session)
            except LeaseLost as error:
                raised.append(type(error))
                raise

        with app.worker(concurrency=1):
            credit.enqueue().result(TIMEOUT)
    assert (db.booked(), raised) == (1, [LeaseLost])


def test_store_without_transactions_rejects_complete() -> None:
    with App("memory://") as app:

        @app.task(retry=RetryPolicy(max_attempts=1))
        def credit() -> None:
            current().complete(object())

        handle = credit.enqueue()
        with app.worker() as worker:
            assert worker.drain(TIMEOUT)
        assert "requires a SQL store" in str(handle.info().error)
