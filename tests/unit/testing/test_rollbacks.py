"""A sandbox drops the tasks of SQLAlchemy transactions that are rolled back."""

import asyncio

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from taskmq import App
from taskmq.testing import Sandbox

app = App("memory://")


@app.task
def confirm(order: int) -> None: ...


@pytest.mark.parametrize("connect", [Session, lambda engine: engine.connect()], ids=["session", "connection"])
def test_only_committed_tasks_remain(connect):
    engine = create_engine("sqlite://")
    with Sandbox(app) as sandbox:
        with connect(engine) as connection:
            enqueue = confirm.using(connection=connection).enqueue
            connection.execute(text("SELECT 1"))
            enqueue(1)
            with connection.begin_nested():
                enqueue(2)
            savepoint = connection.begin_nested()
            enqueue(3)
            savepoint.rollback()
            connection.commit()
            connection.execute(text("SELECT 1"))
            with connection.begin_nested():
                enqueue(4)
            app.start(confirm.step(5), connection=connection)
        assert [task.arguments["order"] for task in sandbox.enqueued()] == [1, 2]
        assert sandbox.run() == 2
    engine.dispose()


def test_an_async_session_is_followed():
    async def enqueue_and_roll_back():
        engine = create_async_engine("sqlite+aiosqlite://")
        async with AsyncSession(engine) as session:
            await confirm.using(connection=session).aenqueue(1)
            await session.rollback()
        await engine.dispose()

    with Sandbox(app) as sandbox:
        asyncio.run(enqueue_and_roll_back())
        assert sandbox.run() == 0
