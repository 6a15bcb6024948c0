"""Run the migrations with the service's async driver."""

import asyncio

from alembic import context
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import create_async_engine

import taskmq.alembic
from examples.documents import settings
from examples.documents.models import Base


def migrate(connection: Connection) -> None:
    context.configure(connection, target_metadata=Base.metadata, include_name=taskmq.alembic.include_name)
    with context.begin_transaction():
        context.run_migrations()


async def main() -> None:
    engine = create_async_engine(settings.DATABASE_URL)
    async with engine.connect() as connection:
        await connection.run_sync(migrate)
    await engine.dispose()


asyncio.run(main())
