"""The baseline for single submits: a Starlette app that commits one INSERT per request, and checks nothing.

python -m bench.server.bare    serves the database in TASKMQ_DATABASE_URL, and prints its address as taskmq does
"""

import asyncio
import json
import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing

import psycopg
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from taskmq._model.ids import new_id
from taskmq._server.run import bind
from taskmq._server.settings import Settings

CREATE = "CREATE TABLE IF NOT EXISTS bare_tasks (id text PRIMARY KEY, idempotency_key text UNIQUE, body text)"
POOL_SIZE = 8

Row = tuple[str, str, str]
Insert = Callable[[Row], Awaitable[None]]


@asynccontextmanager
async def _sqlite(url: str) -> AsyncIterator[Insert]:
    """Use a file next to taskmq's, and flush every commit to disk as taskmq does."""
    with closing(sqlite3.connect(f"{url.removeprefix('sqlite:///')}-bare", isolation_level=None)) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; {CREATE}")

        async def insert(row: Row) -> None:
            connection.execute("INSERT INTO bare_tasks VALUES (?, ?, ?)", row)

        yield insert


@asynccontextmanager
async def _postgresql(url: str) -> AsyncIterator[Insert]:
    """Use a pool of asynchronous connections."""
    idle: asyncio.Queue[psycopg.AsyncConnection] = asyncio.Queue()

    async def insert(row: Row) -> None:
        connection = await idle.get()
        try:
            await connection.execute("INSERT INTO bare_tasks VALUES (%s, %s, %s)", row)
        finally:
            idle.put_nowait(connection)

    async with AsyncExitStack() as stack:
        for _ in range(POOL_SIZE):
            connection = await stack.enter_async_context(await psycopg.AsyncConnection.connect(url, autocommit=True))
            idle.put_nowait(connection)
        await connection.execute(CREATE)
        yield insert


async def _submit(request: Request) -> JSONResponse:
    task_id, task = new_id(), await request.json()
    await request.state.insert((task_id, request.headers["Idempotency-Key"], json.dumps(task)))
    return JSONResponse({"data": {**task, "task_id": task_id}}, status_code=201)


def main(url: str) -> None:
    """Serve until a signal arrives."""

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[dict[str, Insert]]:
        async with (_sqlite if url.startswith("sqlite") else _postgresql)(url) as insert:
            print(f"listening=http://127.0.0.1:{listener.getsockname()[1]}", flush=True)
            yield {"insert": insert}

    app = Starlette(routes=[Route("/v1/tasks", _submit, methods=["POST"])], lifespan=lifespan)
    with bind(Settings(database_url=url, http_addr="127.0.0.1:0")) as listener:
        uvicorn.Server(uvicorn.Config(app, log_level="warning", access_log=False)).run([listener])


if __name__ == "__main__":
    main(os.environ["TASKMQ_DATABASE_URL"])
