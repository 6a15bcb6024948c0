"""Enqueueing in the transaction of an async connection, with and without SQLAlchemy."""

import asyncio
import itertools
import json
import threading
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

from taskmq import App, Handle, IdempotencyConflict, InvalidArgument, QueueFull, TransportError
from taskmq._utils import loop_bridge
from taskmq.task import Ref
from tests.stores.sql.helpers import work_off
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server


class SharedDatabase:
    """A store, and SQLAlchemy's way to its database."""

    def __init__(self, url: str, engine: AsyncEngine) -> None:
        self.app = App(url)
        self.engine = engine
        self.send: Ref = self.app.ref("h", queue="q")


@pytest.fixture(params=["sqlite", "psycopg", "asyncpg", "mariadb"])
def shared_db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SharedDatabase]:
    pool = {"poolclass": sqlalchemy.NullPool}
    if request.param == "sqlite":
        file = tmp_path / "q.db"
        shared_db = SharedDatabase(f"sqlite:///{file}", create_async_engine(f"sqlite+aiosqlite:///{file}", **pool))
    elif request.param in ("psycopg", "asyncpg"):
        server = postgres_server()
        schema = server.place(uuid.uuid4().hex)
        address = f"postgresql+{request.param}://postgres@/postgres?host={quote(server.folder)}"
        shared_db = SharedDatabase(server.url(schema), create_async_engine(address, **pool))
    else:
        maria = mariadb_server()
        database = maria.place(uuid.uuid4().hex)
        address = f"mysql+aiomysql://root@localhost/{database}?unix_socket={quote(maria.socket)}"
        shared_db = SharedDatabase(maria.url(database), create_async_engine(address, **pool))
    yield shared_db
    shared_db.app.close()


@asynccontextmanager
async def session(shared_db: SharedDatabase) -> AsyncIterator[AsyncSession]:
    async with AsyncSession(shared_db.engine) as opened:
        yield opened
    await shared_db.engine.dispose()


@asynccontextmanager
async def connection(shared_db: SharedDatabase) -> AsyncIterator[Any]:
    async with shared_db.engine.connect() as opened:
        yield opened
    await shared_db.engine.dispose()


@asynccontextmanager
async def driver(shared_db: SharedDatabase) -> AsyncIterator[Any]:
    """Yield the driver's own connection. asyncpg has no implicit transactions, so this one begins them."""
    async with connection(shared_db) as opened:
        driver_connection = (await opened.get_raw_connection()).driver_connection
        if not isinstance(driver_connection, asyncpg.Connection):
            yield driver_connection
            return
        await driver_connection.execute("BEGIN")
        yield driver_connection


async def end(opened: Any, ending: str) -> None:
    if isinstance(opened, asyncpg.Connection):
        await opened.execute(f"{ending}; BEGIN")
    else:
        await getattr(opened, ending)()


async def directly(shared_db: SharedDatabase, opened: Any, **options: Any) -> Handle[Any]:
    return await shared_db.send.using(connection=opened, **options).aenqueue(1)


async def inside(shared_db: SharedDatabase, opened: Any, **options: Any) -> Handle[Any]:
    handle: Handle[Any] = await opened.run_sync(
        lambda synchronous: shared_db.send.using(connection=synchronous, **options).enqueue(1)
    )
    return handle


WAYS = [(session, directly), (connection, directly), (session, inside), (driver, directly)]


@pytest.mark.parametrize(("opening", "enqueue"), WAYS, ids=["session", "connection", "run_sync", "driver"])
def test_the_task_exists_if_and_only_if_the_transaction_commits(
    shared_db: SharedDatabase, opening: Callable[[SharedDatabase], Any], enqueue: Callable[..., Awaitable[Handle[Any]]]
) -> None:
    shared_db.app.queue("q").configure(max_queued=9)

    async def main() -> list[str]:
        async with opening(shared_db) as opened:
            await enqueue(shared_db, opened, key="undone")
            await end(opened, "rollback")
            committed = [await enqueue(shared_db, opened, **options) for options in ({"key": "k"}, {"partition": "!p"})]
            with pytest.raises(IdempotencyConflict):
                await enqueue(shared_db, opened, key="k", priority=9)
            assert shared_db.app.store.get([handle.id for handle in committed]) == [None, None]
            await end(opened, "commit")
        return [handle.id for handle in committed]

    assert sorted(asyncio.run(main())) == sorted(work_off(shared_db.app.store))
    assert not shared_db.send.using(key="undone").enqueue(1).duplicate


def test_sync_enqueue_rejects_async_session(shared_db: SharedDatabase) -> None:

    async def main() -> None:
        async with session(shared_db) as opened:
            await opened.connection()
            for candidate in (opened, opened.sync_session):
                with pytest.raises(InvalidArgument, match=r"await .*aenqueue.*run_sync"):
                    shared_db.send.using(connection=candidate).enqueue(1)

    asyncio.run(main())


def test_a_workflow_exists_if_the_transaction_commits(shared_db: SharedDatabase) -> None:

    async def main() -> list[str]:
        async with connection(shared_db) as opened:
            run = await shared_db.app.astart(shared_db.send.step(1), connection=opened)
            (plain,) = await shared_db.app.aenqueue_many([shared_db.send.message(1)], connection=opened)
            ids = [run.id, plain.id]
            assert shared_db.app.store.get(ids) == [None, None]
            await opened.commit()
        return ids

    assert None not in shared_db.app.store.get(asyncio.run(main()))


@pytest.mark.parametrize("opening", [session, driver])
def test_store_is_opened_and_called_outside_the_event_loop(
    shared_db: SharedDatabase, opening: Callable[[SharedDatabase], Any]
) -> None:
    threads = []
    shared_db.app.on("before_enqueue")(lambda message: threads.append(threading.current_thread()))

    async def main() -> None:
        async with opening(shared_db) as opened:
            await directly(shared_db, opened)

    asyncio.run(main())
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()


@pytest.mark.parametrize("shared_db", ["psycopg", "asyncpg"], indirect=True)
def test_cancelled_enqueue_stores_nothing_and_leaves_the_transaction_usable(shared_db: SharedDatabase) -> None:
    """The enqueue waits for another transaction's key, while the event loop continues and cancels it."""
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"

    async def main() -> str:
        async with driver(shared_db) as holder, driver(shared_db) as waiter:
            await directly(shared_db, holder, key="k")
            blocked = asyncio.create_task(directly(shared_db, waiter, key="k"))
            while not postgres_server().execute(waiting):  # noqa: ASYNC110  # the server sends no notification
                await asyncio.sleep(0.01)
            blocked.cancel()
            with pytest.raises(asyncio.CancelledError):
                await blocked
            await end(holder, "rollback")
            committed = await directly(shared_db, waiter)
            await end(waiter, "commit")
        return committed.id

    committed_id = asyncio.run(main())
    assert list(work_off(shared_db.app.store)) == [committed_id]
    assert not shared_db.send.using(key="k").enqueue(1).duplicate


def cancel_at_driver_call(monkeypatch, task, position, *, after):
    """Cancel a task before or after one call of its driver, without a grace period."""
    run, positions = loop_bridge.LoopBridge.run, itertools.count()

    async def cancel():
        task.cancel()
        for _ in range(10):  # the bridge needs a few iterations of the loop to interrupt the statement
            await asyncio.sleep(0)

    async def start_and_cancel(start, opened):
        is_chosen = next(positions) == position
        if is_chosen and not after:
            await cancel()
        try:
            return await start(opened)
        finally:
            if is_chosen and after:
                await cancel()

    monkeypatch.setattr(loop_bridge, "CANCELLATION_GRACE", 0)
    monkeypatch.setattr(loop_bridge.LoopBridge, "run", lambda self, start: run(self, partial(start_and_cancel, start)))


@pytest.mark.parametrize("shared_db", ["psycopg", "asyncpg"], indirect=True)
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("kind", ["task", "duplicate", "workflow", "rejected"])
def test_cancellation_at_any_statement_leaves_the_transaction_usable(shared_db, monkeypatch, kind, after):
    app, step = shared_db.app, shared_db.app.ref("h", queue="workflows").step
    app.queue("full").configure(max_queued=1)
    shared_db.send.using(queue="full").enqueue(1)

    async def enqueue_twice(opened):
        message = shared_db.send.message(1)
        for _ in range(2):
            await app.aenqueue_many([message], connection=opened)

    calls = {
        "task": lambda opened: directly(shared_db, opened, key=uuid.uuid4().hex),
        "duplicate": enqueue_twice,
        "workflow": lambda opened: app.astart(step(step()), connection=opened),
        "rejected": lambda opened: app.astart(shared_db.send.using(queue="full").step(1), connection=opened),
    }

    async def main():
        async with driver(shared_db) as opened:
            await opened.execute("CREATE TEMPORARY TABLE orders (id INTEGER)")
            for position in itertools.count():
                await end(opened, "commit")
                call = asyncio.create_task(calls[kind](opened))
                with monkeypatch.context() as patches:
                    cancel_at_driver_call(patches, call, position, after=after)
                    await asyncio.wait([call])
                await opened.execute("INSERT INTO orders VALUES (1)")
                if not call.cancelled():
                    break
        return position, call.exception()

    cancellation_count, error = asyncio.run(main())
    assert isinstance(error, {"duplicate": InvalidArgument, "rejected": QueueFull}.get(kind, type(None)))
    assert cancellation_count > 1
    assert app.queue("full").stats().ready == len(work_off(app.store, "full")) == 1


@pytest.mark.parametrize("shared_db", ["psycopg"], indirect=True)
def test_failed_script_after_other_statements_leaves_no_savepoint(shared_db):
    """A later call could roll back to that savepoint, and undo the caller's writes."""
    app = shared_db.app
    finished_task = shared_db.send.using(partition="acme", ordered_by="o", key="done", key_ttl="1d", retention=0)
    finished_task.enqueue(1)
    work_off(app.store)

    async def main():
        async with driver(shared_db) as holder, driver(shared_db) as waiter:
            await directly(shared_db, holder, key="busy")
            await waiter.execute("SET LOCAL lock_timeout='50ms'")
            messages = [finished_task.message(1), shared_db.send.using(key="busy").message(1)]
            with pytest.raises(TransportError, match="nothing was stored"):
                await app.aenqueue_many(messages, connection=waiter)
            with pytest.raises(psycopg.errors.InvalidSavepointSpecification):
                await waiter.execute("RELEASE SAVEPOINT taskmq")

    asyncio.run(main())


@pytest.mark.parametrize("shared_db", ["asyncpg"], indirect=True)
def test_asyncpg_pool_connection_with_custom_codecs_is_accepted_only_in_a_transaction(
    shared_db: SharedDatabase,
) -> None:
    async def set_codecs(opened: asyncpg.Connection) -> None:
        await opened.set_type_codec("json", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")

    async def main() -> str:
        address = {"host": postgres_server().folder, "user": "postgres"}
        async with asyncpg.create_pool(**address, min_size=1, init=set_codecs) as pool, pool.acquire() as opened:
            for outside in (pool, opened):
                with pytest.raises(InvalidArgument, match=r"connection\.transaction\(\)"):
                    await directly(shared_db, outside)
            async with opened.transaction():
                with pytest.raises(InvalidArgument, match="aenqueue"):
                    shared_db.send.using(connection=opened).enqueue(1)
                return (await directly(shared_db, opened, tags=["it's"])).id

    assert shared_db.app.get(asyncio.run(main())).tags == ["it's"]


@pytest.mark.parametrize("opening", [session, connection, driver])
def test_rejected_calls_do_not_undo_concurrent_calls_on_one_connection(shared_db, opening):
    shared_db.app.queue("full").configure(max_queued=1)
    shared_db.send.using(queue="full").enqueue(1)
    shared_db.send.using(key="taken", priority=9, delay=60).enqueue(1)
    options = [{"queue": "full", "key": "unused"}, {}, {"key": "taken"}, {"partition": "p"}] * 3

    async def main():
        async with opening(shared_db) as opened:
            results = await asyncio.gather(
                *(directly(shared_db, opened, **task_options) for task_options in options), return_exceptions=True
            )
            await end(opened, "commit")
        return results

    results = asyncio.run(main())
    assert [type(result) for result in results] == [QueueFull, Handle, IdempotencyConflict, Handle] * 3
    assert sorted(work_off(shared_db.app.store)) == sorted(handle.id for handle in results[1::2])
    work_off(shared_db.app.store, "full")
    assert not shared_db.send.using(queue="full", key="unused").enqueue(1).duplicate


@pytest.mark.parametrize("shared_db", ["sqlite", "psycopg"], indirect=True)  # the drivers that coroutines may share
def test_rejected_and_cancelled_calls_do_not_undo_the_callers_concurrent_writes(shared_db):
    shared_db.app.queue("full").configure(max_queued=1)
    shared_db.send.using(queue="full").enqueue(1)
    step = shared_db.send.using(queue="full").step(1)

    async def fail_repeatedly(opened):
        for _ in range(4):
            with pytest.raises(QueueFull):
                await directly(shared_db, opened, queue="full")
            with pytest.raises(QueueFull):
                await shared_db.app.astart(step, key="workflow", queue="q", connection=opened)
            call = asyncio.create_task(directly(shared_db, opened))
            await asyncio.sleep(0.001)
            call.cancel()
            await asyncio.wait([call])

    async def main():
        async with driver(shared_db) as opened:
            await opened.execute("CREATE TEMPORARY TABLE orders (id INTEGER)")
            failing, written = asyncio.create_task(fail_repeatedly(opened)), 0
            while not failing.done():
                await opened.execute("INSERT INTO orders VALUES (1)")
                written += 1
            await failing
            assert await (await opened.execute("SELECT count(*) FROM orders")).fetchone() == (written,)

    asyncio.run(main())


def test_scoped_session_is_that_of_the_calling_task(shared_db):
    async def main():
        scoped = async_scoped_session(async_sessionmaker(shared_db.engine), asyncio.current_task)
        handle = await directly(shared_db, scoped)
        assert shared_db.app.store.get([handle.id]) == [None]
        await scoped.commit()
        await scoped.remove()
        await shared_db.engine.dispose()
        return handle.id

    task_id = asyncio.run(main())
    assert list(work_off(shared_db.app.store)) == [task_id]


def test_a_schedule_exists_if_the_transaction_commits(shared_db: SharedDatabase) -> None:
    async def main() -> None:
        for name, ending in (("dropped", "rollback"), ("stored", "commit")):
            async with session(shared_db) as opened:
                await shared_db.app.aschedule(name, shared_db.app.ref("h").message(), every=60, connection=opened)
                await end(opened, ending)

    asyncio.run(main())
    assert shared_db.app.store.schedule_names() == ["stored"]
