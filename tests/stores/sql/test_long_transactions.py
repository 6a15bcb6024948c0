"""A caller's transaction blocks no other, however long it is, and a wrong connection leaves it usable."""

import asyncio
import hashlib
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
import pytest

from taskmq import App, InvalidArgument, QueueFull, TaskMQError
from taskmq._stores.base import Maintain
from taskmq._stores.registry import open_schema
from taskmq._stores.sql.mysql import user_transaction as mysql_transaction
from taskmq._stores.sql.postgresql import append_function, statements
from taskmq._stores.sql.postgresql.append_function import MAX_SAVEPOINTS
from tests.stores.sql.fleet_kit import while_locked
from tests.stores.sql.helpers import work_off
from tests.stores.sql.shared_database import SharedDatabase
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

LEVELS = ["postgresql", "postgresql, repeatable read", "mariadb", "mariadb, snapshot isolation"]
on_postgresql = pytest.mark.parametrize("db", ["postgresql"], indirect=True)


@pytest.fixture(params=LEVELS)
def db(request):
    database = SharedDatabase(request.param)
    yield database
    database.app.close()


def execute(connection, statement):
    connection.cursor().execute(statement)


def make_long(db, connection):
    return [db.send.using(connection=connection).enqueue().id for _ in range(MAX_SAVEPOINTS + 1)]


def test_concurrent_transactions_each_keep_one_count_row(db):
    transactions, calls = 4, 40
    all_open = threading.Barrier(transactions, timeout=120)

    def run_import(_):
        with db.user() as connection:
            for _ in range(calls):
                db.send.using(connection=connection).enqueue()
            all_open.wait()
            connection.commit()

    with ThreadPoolExecutor(transactions) as pool:
        list(pool.map(run_import, range(transactions)))
    rows = db.side.execute("SELECT count(*) FROM taskmq_count_deltas WHERE slot>=16", db.schema_name)
    assert transactions <= rows[0][0] <= 2 * transactions
    db.store.maintain(Maintain())
    assert db.store.stats(["q"])[0].ready == transactions * calls


@on_postgresql
def test_slot_of_an_open_transaction_is_skipped(db):
    with db.user() as holder, db.user() as connection:
        (transaction_id,) = connection.execute("SELECT pg_current_xact_id()::text::bigint").fetchone()
        slot = 16 + transaction_id % 32752
        holder.execute(
            "SELECT set_config('taskmq.slot', %s, true), pg_advisory_xact_lock(7630193, %s)", (str(slot), slot)
        )
        db.send.using(connection=holder).enqueue()
        execute(connection, "SET lock_timeout='2s'")
        db.send.using(connection=connection).enqueue()


@pytest.mark.parametrize("db", ["mariadb"], indirect=True)
def test_slot_of_an_open_transaction_is_skipped_on_mariadb(db, monkeypatch):
    monkeypatch.setattr(mysql_transaction, "LONG_SLOTS", range(16, 24))
    with db.user() as holder:
        db.send.using(connection=holder).enqueue()
        for _ in range(10):
            with db.user() as connection:
                execute(connection, "SET innodb_lock_wait_timeout=2")
                db.send.using(connection=connection).enqueue()


@on_postgresql
@pytest.mark.parametrize("route", ["plain", "key", "bounded", "workflow", "schedule", "message"])
def test_long_transaction_does_not_overflow_the_subtransaction_cache(db, route):
    db.app.queue("bounded").configure(max_queued=1000)
    receiver = db.send.enqueue()
    with db.user() as connection:
        send = db.send.using(connection=connection)
        call = {
            "plain": lambda n: send.enqueue(),
            "key": lambda n: send.using(key=n).enqueue(),
            "bounded": lambda n: send.using(queue="bounded").enqueue(),
            "workflow": lambda n: db.app.start(db.send.step(), connection=connection),
            "schedule": lambda n: db.app.schedule(f"s{n}", db.send.message(), every=60, connection=connection),
            "message": lambda n: receiver.send(f"m{n}", n, connection=connection),
        }[route]
        for number in range(70):
            call(number)
        tables = ("tasks", "schedules", "checkpoints")
        writers = " UNION ".join(f"SELECT xmin::text FROM taskmq_{table}" for table in tables)
        assert 1 < len(connection.execute(writers).fetchall()) <= MAX_SAVEPOINTS + 2
        connection.commit()


@on_postgresql
def test_rejections_leave_a_long_transaction_usable(db):
    db.app.queue("full").configure(max_queued=1)
    db.ref("full").enqueue()
    with db.user() as connection:
        task_ids = make_long(db, connection)
        message = db.send.message()
        db.app.enqueue_many([message], connection=connection)
        with pytest.raises(InvalidArgument, match="already enqueued"):
            db.app.enqueue_many([message], connection=connection)
        with pytest.raises(QueueFull):
            db.ref("full").using(connection=connection, key="unused").enqueue()
        with pytest.raises(QueueFull):
            db.app.start(db.ref("full").step(), key="workflow", queue="q", connection=connection)
        connection.commit()
    assert set(work_off(db.store)) == {*task_ids, message.id}
    assert db.side.execute("SELECT idem_key FROM taskmq_keys", db.schema_name) == []


@on_postgresql
def test_long_transaction_that_loses_a_race_for_one_key_keeps_the_others(db):
    with db.user() as holder, db.user() as connection, ThreadPoolExecutor(1) as pool:
        make_long(db, connection)
        first = db.send.using(connection=holder, key="b").enqueue()
        batch = pool.submit(
            db.app.enqueue_many, [db.send.using(key=key).message() for key in "abc"], connection=connection
        )
        until(db.side.has_lock_waiter)
        holder.commit()
        handles = batch.result(20)
        connection.commit()
    assert [handle.duplicate for handle in handles] == [False, True, False]
    assert handles[1].id == first.id
    assert {handle.id for handle in handles} <= set(work_off(db.store))


@on_postgresql
def test_failed_write_aborts_only_a_long_transaction(db):
    with db.user() as holder, db.user() as connection:
        db.send.using(connection=holder, key="k").enqueue()
        execute(connection, "SET lock_timeout='10ms'")
        connection.commit()
        make_long(db, connection)
        with pytest.raises(TaskMQError, match=r"lock timeout.*your transaction is aborted"):
            db.send.using(connection=connection, key="k").enqueue()
        connection.rollback()
        with pytest.raises(TaskMQError, match="lock timeout"):
            db.send.using(connection=connection, key="k").enqueue()
        handle = db.send.using(connection=connection).enqueue()
        connection.commit()
    assert list(work_off(db.store)) == [handle.id]


@on_postgresql
def test_timeout_of_the_wait_for_a_guard_leaves_a_long_transaction_usable(db):
    db.ref("other").enqueue()
    with db.user() as deleter, db.user() as connection:
        task_ids = make_long(db, connection)
        deleter.execute(statements.GUARD, (["default:other"],))
        execute(connection, "SET lock_timeout='10ms'")
        with pytest.raises(TaskMQError, match="lock timeout"):
            db.ref("other").using(connection=connection).enqueue()
        connection.commit()
    assert list(work_off(db.store)) == task_ids


@on_postgresql
def test_enqueues_work_before_the_migration_has_added_the_function(db):
    with db.user() as connection:
        connection.execute("DROP FUNCTION taskmq_append")
        connection.commit()
        try:
            task_ids = make_long(db, connection) + make_long(db, connection)
            connection.commit()
        finally:
            connection.rollback()
            steps = open_schema(db.side.url(db.schema_name)).up()
    assert steps == ["add taskmq_append"]
    assert list(work_off(db.store)) == task_ids


def test_open_transactions_count_towards_max_queued_and_block_no_other_call(db):
    db.app.queue("q").configure(max_queued=4)
    waiting = db.send.enqueue()
    with db.user() as first, db.user() as second:
        task_ids = [db.send.using(connection=first).enqueue().id for _ in range(2)]
        db.send.using(connection=second, priority=5).enqueue()
        for connection in (None, first, second):
            with pytest.raises(QueueFull) as full:
                db.send.using(connection=connection).enqueue()
            assert full.value.queued == 4
        assert list(work_off(db.store)) == [waiting.id]
        second.rollback()
        first.commit()
    task_ids += [db.send.enqueue().id for _ in range(2)]
    with pytest.raises(QueueFull):
        db.send.enqueue()
    assert db.store.stats(["q"])[0].ready == 4
    assert list(work_off(db.store)) == task_ids


def test_concurrent_transactions_exceed_max_queued_only_by_their_calls_in_flight(db):
    db.app.queue("q").configure(max_queued=5)

    def fill(connection):
        accepted_count = 0
        for _ in range(3):
            try:
                db.send.using(connection=connection).enqueue()
                accepted_count += 1
            except QueueFull:
                pass
        return accepted_count

    with ExitStack() as stack, ThreadPoolExecutor(6) as pool:
        assert 5 <= sum(pool.map(fill, [stack.enter_context(db.user()) for _ in range(6)])) <= 5 + 5


def test_reservation_of_room_does_not_wait_for_a_claim(db):
    db.app.queue("q").configure(max_queued=2)
    db.send.enqueue()

    def fill():
        with db.user() as connection:
            db.send.using(connection=connection).enqueue()
            with pytest.raises(QueueFull):
                db.send.using(connection=connection).enqueue()
            connection.commit()

    with App(db.side.url(db.schema_name)) as claimer:
        while_locked(claimer.store, fill)
    assert len(work_off(db.store)) == 2


def test_rollback_to_a_savepoint_returns_room_and_blocks_no_other_call(db):
    db.app.queue("q").configure(max_queued=2)
    with db.user() as connection:
        send = db.send.using(connection=connection)
        for _ in range(2):
            execute(connection, "SAVEPOINT caller")
            send.enqueue()
            db.store.maintain(Maintain())
            execute(connection, "ROLLBACK TO SAVEPOINT caller")
            send.enqueue()
        with db.user() as other:
            db.ref("other").using(connection=other).enqueue()
        connection.commit()
    assert len(work_off(db.store)) == 2


@pytest.mark.parametrize("options", [{}, {"ordered_by": "a"}, {"queue": "bounded"}], ids=str)
@pytest.mark.parametrize("db", ["postgresql", "mariadb"], indirect=True)
def test_producer_that_waits_for_a_key_delays_no_other_call(db, options, monkeypatch):
    db.app.queue("bounded").configure(max_queued=100)
    send, engine, waiters = db.send.using(**options), db.store._engine, set()
    write = engine.write

    def write_and_record(work, **arguments):
        waiters.add(threading.get_ident())
        return write(work, **arguments)

    with db.user() as connection, ThreadPoolExecutor(4) as pool:
        holder = send.using(connection=connection, key="k 'é").enqueue()
        monkeypatch.setattr(engine, "write", write_and_record)
        repeated = [pool.submit(send.using(key="k 'é").enqueue) for _ in range(4)]
        until(lambda: len(waiters) == 4)
        other = send.using(key="other").enqueue()
        assert list(work_off(db.store, options.get("queue", "q"))) == [other.id]
        send.using(connection=connection).enqueue()
        assert not any(future.done() for future in repeated)
        connection.commit()
        assert {future.result(20).id for future in repeated} == {holder.id}


@on_postgresql
def test_aenqueue_that_waits_for_a_key_does_not_delay_the_calls_of_its_group(db):
    async def main(connection):
        waiting, other = (asyncio.create_task(db.send.using(key=key).aenqueue()) for key in ("k", "other"))
        await asyncio.wait_for(other, 20)
        connection.commit()
        return await waiting

    with db.user() as connection:
        holder = db.send.using(connection=connection, key="k").enqueue()
        assert asyncio.run(main(connection)).id == holder.id


def test_maintenance_does_not_wait_for_an_uncommitted_key_that_has_expired(db):
    db.send.using(key="committed", key_ttl=0.001).enqueue()
    with db.user() as connection:
        db.send.using(connection=connection, key="open", key_ttl=0.001).enqueue()
        until(
            lambda: db.store.maintain(Maintain()) and not db.side.execute("SELECT 1 FROM taskmq_keys", db.schema_name)
        )


@pytest.mark.parametrize("has_tables", [True, False])
def test_connection_to_another_postgresql_database_is_rejected(has_tables):
    server, names = postgres_server(), [f"shop_{uuid.uuid4().hex}" for _ in range(2)]
    for name in names:
        server.execute(f"CREATE DATABASE {name}")
    for name in names[: 1 + has_tables]:
        open_schema(server.url(database=name)).up()
        with App(server.url(database=name)) as app:
            app.ref("h").enqueue()
    with App(server.url(database=names[0])) as app, closing(psycopg.connect(server.dsn(names[1]))) as connection:
        connection.execute("CREATE TABLE orders (id int)")
        with pytest.raises(InvalidArgument, match="another database"):
            app.ref("h", connection=connection).enqueue()
        assert connection.execute("SELECT count(*) FROM orders").fetchone() == (0,)
    for name in names:
        server.execute(f"DROP DATABASE {name} WITH (FORCE)")


class Traced:
    """A proxy like those of tracing agents: it reports the class of its target, and cannot be copied."""

    def __init__(self, target):
        vars(self)["target"] = target

    @property
    def __class__(self):
        return self.target.__class__

    def __getattr__(self, name):
        assert not name.startswith("_"), name
        return getattr(self.target, name)

    def __copy__(self):
        raise NotImplementedError


@pytest.mark.parametrize("db", ["postgresql", "postgresql, psycopg2, repeatable read", "mariadb"], indirect=True)
def test_traced_connection_is_joined(db):
    with db.user() as connection:
        send = db.send.using(connection=Traced(connection))
        send.enqueue()
        connection.rollback()
        task_ids = [send.enqueue().id, send.using(key="k").enqueue().id]
        assert send.using(key="k").enqueue().duplicate
        connection.commit()
    assert list(work_off(db.store)) == task_ids


@on_postgresql
def test_traced_async_connection_is_joined_and_survives_cancellation_in_a_long_transaction(db):
    async def main():
        async with await psycopg.AsyncConnection.connect(postgres_server().dsn()) as connection:
            send = db.send.using(connection=Traced(connection))
            task_ids = [(await send.aenqueue()).id for _ in range(MAX_SAVEPOINTS)]
            for delay in range(10):
                call = asyncio.create_task(send.aenqueue())
                await asyncio.sleep(delay / 2000)
                call.cancel()
                await asyncio.wait([call])
            return task_ids

    assert set(asyncio.run(main())) <= set(work_off(db.store))


def test_changed_function_has_another_name():
    """A migration checks only the name, so an existing database would keep the old definition."""
    digest = hashlib.sha256(append_function.CREATE.encode()).hexdigest()[:16]
    assert (append_function.NAME, digest) == ("taskmq_append", "991f7e2493dcd458")
