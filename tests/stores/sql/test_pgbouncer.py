"""PostgreSQL behind a real PgBouncer in transaction mode. The conformance suite also runs through it."""

import asyncio
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine

import taskmq.alembic
from taskmq import App, Config
from taskmq._stores.base import Wait
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.postgresql.errors import OptionsRejected, connection_error
from taskmq._stores.sql.postgresql.pipeline import Sent
from taskmq.errors import ConfigError, TransportUnavailable
from tests.stores.sql.helpers import acknowledge, claim, enqueue, work_off, work_off_by_all
from tests.stores.sql.server_faults import private_server
from tests.support.pgbouncer import POOL, Pgbouncer, pgbouncer
from tests.support.sql_servers import PostgresServer
from tests.support.waiting import until


@pytest.fixture
def pooler() -> Pgbouncer:
    return pgbouncer()


@pytest.fixture
def schema_name(pooler: Pgbouncer) -> str:
    return pooler.server.place(uuid.uuid4().hex)


@pytest.fixture
def unused_pooler() -> Iterator[Pgbouncer]:
    """Start a pooler without sessions. The shared pooler keeps those of earlier tests open."""
    pooler = Pgbouncer(pgbouncer().server)
    yield pooler
    pooler.stop()


@pytest.fixture
def deaf() -> Iterator[Pgbouncer]:
    """One that passes over what a client asks for when it connects."""
    pooler = Pgbouncer(pgbouncer().server, deaf=True)
    yield pooler
    pooler.stop()


def test_more_stores_than_sessions_work_side_by_side(unused_pooler: Pgbouncer, schema_name: str) -> None:
    """Each task is done once, and the server never sees more sessions than the pooler has."""
    pooler, list_sessions = unused_pooler, "SELECT pid FROM pg_stat_activity WHERE application_name='taskmq'"
    other_sessions = set(pooler.server.execute(list_sessions))
    stores = [open_store(pooler.url(schema_name)) for _ in range(POOL)]
    enqueue(stores[0], 300)
    done = work_off_by_all(stores)
    assert len(done) == len(set(done)) == 300
    sessions = set(pooler.server.execute(list_sessions))
    for store in stores:
        store.close()
    assert 1 <= len(sessions - other_sessions) <= POOL


@pytest.mark.parametrize("options", [{}, {"prepared": "off"}], ids=str)
def test_no_session_state_is_left(pooler: Pgbouncer, schema_name: str, options: dict[str, str]) -> None:
    """The statements that a pooler prepares under its own names belong to the pooler."""
    with closing(open_store(pooler.url(schema_name, **options))) as store:
        enqueue(store, 20)
        work_off(store)
    conninfo = f"host={pooler.folder} port=6432 user=postgres dbname={schema_name}"
    with psycopg.connect(conninfo, autocommit=True, prepare_threshold=None) as other:
        for _ in range(2 * POOL):
            row = other.execute(
                "SELECT current_setting('enable_seqscan'), current_setting('lock_timeout'), "
                "(SELECT count(*) FROM pg_prepared_statements WHERE starts_with(name, 'taskmq'))"
            ).fetchone()
            assert row == ("on", "0", 0)


def test_server_restart_behind_pooler_is_survived() -> None:
    """The pooler and its client connections stay up. An enqueue waits for the server, and nothing is lost."""
    side = private_server("postgresql")
    schema_name, pooler = side.new_location(), Pgbouncer(side.server)
    with closing(open_store(pooler.url(schema_name))) as store, ThreadPoolExecutor(1) as pool:
        enqueue(store, 3)
        deliveries = claim(store, 1)
        side.halt()
        future = pool.submit(enqueue, store)
        with pytest.raises(TimeoutError):
            future.result(0.2)
        side.start()
        future.result(20)
        assert acknowledge(store, deliveries) == [True]
        assert len(work_off(store)) == 3
    pooler.stop()


def test_waiting_worker_polls(pooler: Pgbouncer, schema_name: str) -> None:
    """Notifications are unavailable, so the store polls every 50 ms."""
    url = pooler.url(schema_name)
    with closing(open_store(url)) as first_store, closing(open_store(url)) as other:
        enqueue(first_store)
        work_off(first_store)
        woken: list[float] = []

        def waiting() -> None:
            if other.wait(Wait(queues=["q"], timeout=10)):
                woken.append(time.monotonic())

        thread = threading.Thread(target=waiting)
        thread.start()
        began = time.monotonic()
        enqueue(first_store)
        thread.join()
        assert woken[0] - began < 2


def test_transactional_enqueue_works_through_pooler(pooler: Pgbouncer, schema_name: str) -> None:
    conninfo = f"host={pooler.folder} port=6432 user=postgres dbname={schema_name}"
    with (
        closing(App(Config(url=pooler.url(schema_name)))) as app,
        psycopg.connect(conninfo, prepare_threshold=None) as connection,
    ):
        send = app.ref("h", queue="q")
        send.using(connection=connection).enqueue()
        connection.rollback()
        handle = send.using(connection=connection, partition="!p").enqueue()
        connection.commit()
        assert list(work_off(app.store)) == [handle.id]


def session_state(store) -> tuple[str, bool]:
    """Return a planner's option as a read sees it, and whether that read was a prepared statement."""
    marker = uuid.uuid4().hex
    is_prepared = f"EXISTS (SELECT FROM pg_prepared_statements WHERE strpos(statement, '{marker}')>0)"
    query = Sent(f"SELECT current_setting('enable_seqscan'), {is_prepared}", ())
    store._engine._run_on_reader([query])
    return query.rows[0]


def has_listener_thread(store) -> bool:
    """Return whether a wait has started the thread for LISTEN, which connects only later."""
    listener = store._engine._listener
    return listener is not None and listener._thread is not None


@pytest.mark.parametrize(("deaf", "max_statements"), [(False, 200), (False, 0), (True, 200), (True, 0)])
def test_pooler_needs_no_option(pooler, schema_name, deaf, max_statements):
    with ExitStack() as stack:
        own_pooler = Pgbouncer(pooler.server, deaf=deaf, rotates=True, max_statements=max_statements)
        stack.callback(own_pooler.stop)
        stores = [stack.enter_context(closing(open_store(own_pooler.url(schema_name)))) for _ in range(3)]
        enqueue(stores[0], 60)
        task_ids = work_off_by_all(stores)
        assert len(task_ids) == len(set(task_ids)) == 60
        assert not stores[0].wait(Wait(queues=["q"], timeout=0.1))
        assert stores[0].checkup() == []
        assert session_state(stores[0]) == (("off", True) if own_pooler.keeps_statements else ("on", False))
        assert not has_listener_thread(stores[0])


def test_direct_connection_keeps_statements_and_listens(store):
    assert not store.wait(Wait(queues=["q"], timeout=0.1))
    assert has_listener_thread(store)
    until(store._engine._is_notified)
    assert session_state(store) == ("off", True)


@pytest.mark.parametrize("options", [{}, {"prepared": "off"}], ids=str)
def test_pooled_producer_notifies_a_direct_worker(pooler, schema_name, options):
    with (
        closing(open_store(pooler.url(schema_name, **options))) as producer,
        psycopg.connect(pooler.server.url(schema_name), autocommit=True) as listener,
    ):
        listener.execute(f"LISTEN {producer._engine._channel}")
        enqueue(producer)
        notifications = list(listener.notifies(timeout=10, stop_after=1))
    assert {notification.payload.split(" ")[1] for notification in notifications} == {"q"}


def test_forgotten_statements_cost_a_retry_and_no_task(store):
    task_ids = [receipt.id for receipt in enqueue(store, 2)]
    assert store.get(task_ids)[0].id == task_ids[0]
    for operation in (lambda: store.get(task_ids), lambda: task_ids.append(enqueue(store)[0].id)):
        with ExitStack() as stack:
            for _ in range(2):
                stack.enter_context(store._engine._shared.connection()).execute("DEALLOCATE ALL")
        operation()
    assert list(work_off(store)) == task_ids


def test_restart_of_the_pooler_costs_a_retry_and_no_task(unused_pooler, schema_name):
    with closing(open_store(unused_pooler.url(schema_name))) as store:
        task_ids = [enqueue(store)[0].id]
        unused_pooler.restart()
        task_ids.append(enqueue(store)[0].id)
        assert list(work_off(store)) == task_ids


def test_prepared_off_overrides_listen_on(pooler, schema_name):
    with closing(open_store(pooler.url(schema_name, prepared="off", listen="on"))) as store:
        assert not store.wait(Wait(queues=["q"], timeout=0.3))
        assert not has_listener_thread(store)


def test_forced_session_state_is_reported(schema_name: str, deaf: Pgbouncer) -> None:
    with closing(open_store(deaf.url(schema_name, listen="on"))) as store:
        assert [finding.check for finding in store.checkup()] == ["pooler"]


def test_options_that_a_pooler_rejects_are_reported(pooler: Pgbouncer, schema_name: str) -> None:
    """The error text of Amazon's RDS Proxy gets the same advice."""
    with pytest.raises(ConfigError, match="set the options on the role"):
        open_store(pooler.url(schema_name, options="-c work_mem=8MB"))
    error_text = "FATAL:  Feature not supported: RDS Proxy currently doesn't support command-line options."
    assert isinstance(connection_error(psycopg.OperationalError(error_text), "here"), OptionsRejected)


def test_only_a_pending_migration_requires_a_direct_connection(pooler: Pgbouncer, schema_name: str) -> None:
    """It keeps a lock on its session, which a pooler would leave to others."""
    schema = open_schema(pooler.url(schema_name))
    assert schema.up() == []
    pooler.server.execute("DROP INDEX ix_taskmq_history_died", schema_name)
    try:
        with pytest.raises(ConfigError, match="is a pooler"):
            schema.up()
    finally:
        open_schema(pooler.server.url(schema_name)).up()


def test_enqueue_waits_for_a_server_that_restarts_behind_the_pooler():
    server = PostgresServer()
    schema = server.place("restart")
    pooler = Pgbouncer(server)
    try:
        with closing(open_store(pooler.url(schema))) as store, ThreadPoolExecutor(1) as thread:
            enqueue(store)
            server.halt(crash=True)
            enqueued = thread.submit(enqueue, store)
            until(lambda: "connect failed" in Path(pooler.folder, "log").read_text(), "the pooler does not notice")
            server.start()
            assert store.get([enqueued.result()[0].id]) != [None]
    finally:
        pooler.stop()
        server.stop()


def test_new_connection_times_out_while_the_pooler_has_no_free_session(pooler, schema_name):
    with ExitStack() as stack:
        conninfo = f"host={pooler.folder} port=6432 user=postgres dbname={schema_name}"
        for _ in range(POOL):
            stack.enter_context(psycopg.connect(conninfo)).execute("SELECT 1")
        with pytest.raises(TransportUnavailable, match="no answer for"):
            open_store(pooler.url(schema_name, read_timeout="1"))


def test_first_calls_of_a_process_share_one_timeout_while_the_pooler_has_no_free_session(pooler, schema_name):
    """Each caller may hold a session itself, so waiting in turn would stall all of them for the sum of the timeouts."""
    barrier = threading.Barrier(POOL)

    def open_app(app):
        barrier.wait()
        with pytest.raises(TransportUnavailable, match="no answer for") as failure:
            _ = app.store
        return failure.value

    with App(pooler.url(schema_name, read_timeout="2")) as app:
        with ExitStack() as stack, ThreadPoolExecutor(POOL) as threads:
            conninfo = f"host={pooler.folder} port=6432 user=postgres dbname={schema_name}"
            for _ in range(POOL):
                stack.enter_context(psycopg.connect(conninfo)).execute("SELECT 1")
            assert len(set(threads.map(open_app, [app] * POOL))) == 1
        assert app.ref("send").enqueue().state() == "QUEUED"


def test_alembic_names_the_pooler_that_loses_its_prepared_statements(pooler, schema_name):
    def upgrade(connection):
        context = MigrationContext.configure(connection)
        with context.begin_transaction():
            taskmq.alembic.upgrade(Operations(context))

    async def run_alembic(folder):
        url = f"postgresql+asyncpg://postgres@/{schema_name}?host={folder}&port=6432&prepared_statement_cache_size=0"
        options = {"statement_cache_size": 0, "prepared_statement_name_func": lambda: f"_{uuid.uuid4().hex}"}
        async with create_async_engine(url, poolclass=NullPool, connect_args=options).connect() as connection:
            await connection.run_sync(upgrade)

    with ExitStack() as stack:
        rotating_pooler = Pgbouncer(pooler.server, rotates=True, max_statements=0)
        stack.callback(rotating_pooler.stop)
        conninfo = f"host={rotating_pooler.folder} port=6432 user=postgres dbname={schema_name}"
        with psycopg.connect(conninfo) as first, psycopg.connect(conninfo) as second:  # the pooler opens two sessions
            first.execute("SELECT 1")
            second.execute("SELECT 1")
        pooler.server.execute("DROP INDEX ix_taskmq_history_died", schema_name)
        stack.callback(open_schema(pooler.server.url(schema_name)).up)
        with pytest.raises(ConfigError, match="connect Alembic to the server itself"):
            asyncio.run(run_alembic(rotating_pooler.folder))
