"""A publish in a transaction of SQLAlchemy's async connections."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from taskmq import App, Handle, IdempotencyConflict, InvalidArgument
from taskmq.task import Ref
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server
from tests.transport.sql.helpers import work_off


class Place:
    """A store, and SQLAlchemy's way to its database."""

    def __init__(self, url: str, engine: AsyncEngine) -> None:
        self.app = App(url)
        self.engine = engine
        self.send: Ref = self.app.ref("h", queue="q")


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    pool = {"poolclass": sqlalchemy.NullPool}
    if request.param == "sqlite":
        file = tmp_path / "q.db"
        place = Place(f"sqlite:///{file}", create_async_engine(f"sqlite+aiosqlite:///{file}", **pool))
    elif request.param == "postgresql":
        server = postgres_server()
        schema = server.place(uuid.uuid4().hex)
        address = f"postgresql+psycopg://postgres@/postgres?host={quote(server.folder)}"
        place = Place(server.url(schema), create_async_engine(address, **pool))
    else:
        maria = mariadb_server()
        database = maria.place(uuid.uuid4().hex)
        address = f"mysql+aiomysql://root@localhost/{database}?unix_socket={quote(maria.socket)}"
        place = Place(maria.url(database), create_async_engine(address, **pool))
    yield place
    place.app.close()


@asynccontextmanager
async def session(place: Place) -> AsyncIterator[AsyncSession]:
    async with AsyncSession(place.engine) as opened:
        yield opened
    await place.engine.dispose()


@asynccontextmanager
async def connection(place: Place) -> AsyncIterator[Any]:
    async with place.engine.connect() as opened:
        yield opened
    await place.engine.dispose()


async def directly(place: Place, opened: Any, **options: Any) -> Handle[Any]:
    return await place.send.using(connection=opened, **options).aenqueue(1)


async def inside(place: Place, opened: Any, **options: Any) -> Handle[Any]:
    handle: Handle[Any] = await opened.run_sync(
        lambda synchronous: place.send.using(connection=synchronous, **options).enqueue(1)
    )
    return handle


WAYS = [(session, directly), (connection, directly), (session, inside)]


@pytest.mark.parametrize(("opening", "publish"), WAYS, ids=["session", "connection", "run_sync"])
def test_the_task_exists_if_and_only_if_the_transaction_commits(
    place: Place, opening: Callable[[Place], Any], publish: Callable[..., Awaitable[Handle[Any]]]
) -> None:
    """What is refused leaves the transaction as it was; what is rolled back never was."""
    place.app.queue("q").configure(max_queued=9)

    async def main() -> list[str]:
        async with opening(place) as opened:
            await publish(place, opened, key="undone")
            await opened.rollback()
            kept = [await publish(place, opened, **options) for options in ({"key": "k"}, {"partition": "!p"})]
            with pytest.raises(IdempotencyConflict):
                await publish(place, opened, key="k", priority=9)
            assert place.app.store.get([handle.id for handle in kept]) == [None, None]
            await opened.commit()
        return [handle.id for handle in kept]

    assert sorted(asyncio.run(main())) == sorted(work_off(place.app.store))
    assert not place.send.using(key="undone").enqueue(1).duplicate


def test_sync_enqueue_rejects_async_session(place: Place) -> None:
    """``enqueue`` cannot use what belongs to an event loop, neither the session nor the one that it hides."""

    async def main() -> None:
        async with session(place) as opened:
            await opened.connection()
            for given in (opened, opened.sync_session):
                with pytest.raises(InvalidArgument, match=r"await .*aenqueue.*run_sync"):
                    place.send.using(connection=given).enqueue(1)

    asyncio.run(main())


def test_a_workflow_exists_if_the_transaction_commits(place: Place) -> None:
    """``astart`` and ``aenqueue_many`` take such a connection, too."""

    async def main() -> list[str]:
        async with connection(place) as opened:
            run = await place.app.astart(place.send.step(1), connection=opened)
            (plain,) = await place.app.aenqueue_many([place.send.message(1)], connection=opened)
            ids = [run.id, plain.id]
            assert place.app.store.get(ids) == [None, None]
            await opened.commit()
        return ids

    assert None not in place.app.store.get(asyncio.run(main()))
