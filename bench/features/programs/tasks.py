"""One task with each feature. SIZE tasks are enqueued singly into a paused queue, which a worker then empties."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

from fastapi import FastAPI
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from bench.features.programs import shop
from bench.features.programs.meter import SETTINGS, SIZE, is_wanted, measurement, sale, until
from taskmq import Limit

SMALL_SALE, LARGE_SALE = sale(), sale(700)
queue, runner, api = shop.observer.queue("default"), asyncio.Runner(), FastAPI()


def is_empty() -> bool:
    stats = queue.stats()
    return not (stats.ready + stats.running + stats.scheduled + stats.retrying)


def measure_calls(row: str, enqueue_all: Callable[[range], object], count: int) -> None:
    if is_wanted(row):
        enqueue_all(range(count, count + 20))
        until(is_empty)
        queue.pause()
        with measurement(row, count):
            enqueue_all(range(count))
            queue.resume()
            until(is_empty)


def measure(row: str, enqueue: Callable[[int], object], count: int = SIZE) -> None:
    measure_calls(row, lambda numbers: list(map(enqueue, numbers)), count)


def measure_async(row: str, enqueue: Callable[[int], Awaitable[object]], coroutines: int = 1) -> None:
    async def enqueue_some(numbers: range) -> None:
        for number in numbers:
            await enqueue(number)

    async def enqueue_all(numbers: range) -> None:
        await asyncio.gather(*(enqueue_some(numbers[first::coroutines]) for first in range(coroutines)))

    measure_calls(row, lambda numbers: runner.run(enqueue_all(numbers)), SIZE)


def measure_task(row: str, task: Any, argument: object = SMALL_SALE, count: int = SIZE) -> None:
    measure(row, lambda user: task.enqueue(user, sale=argument), count)


@api.post("/sales/{user}")
async def post_sale(user: int) -> str:
    return (await shop.plain.aenqueue(user, sale=SMALL_SALE)).id


async def request(user: int) -> None:
    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b""}

    async def send(message: Any) -> None:
        assert message.get("status", 200) == 200

    scope = {"type": "http", "method": "POST", "path": f"/sales/{user}", "query_string": b"", "headers": []}
    await api(scope, receive, send)


def measure_sessions() -> None:
    url = os.environ["TASKMQ_URL"].replace("postgresql:", "postgresql+psycopg:")
    engine, async_engine = create_engine(url), create_async_engine(url)

    def in_session(user: int) -> None:
        with Session(engine) as session, session.begin():
            shop.plain.using(connection=session).enqueue(user, sale=SMALL_SALE)

    async def in_async_session(user: int) -> None:
        async with AsyncSession(async_engine) as session, session.begin():
            await shop.plain.using(connection=session).aenqueue(user, sale=SMALL_SALE)

    measure("in a `Session`, with its commit", in_session)
    measure_async("in an `AsyncSession`, with its commit", in_async_session)
    runner.run(async_engine.dispose())


def replace(user: int) -> None:
    task = shop.plain.using(key=f"report-{user % shop.USERS}", replace=True, run_after=timedelta(seconds=0.2))
    task.enqueue(user, sale=SMALL_SALE)


with runner:
    with shop.worker():
        for name, task, convert in (
            ("plain", shop.plain, dict),
            ("pydantic", shop.with_model, shop.Sale),
            ("encrypted", shop.encrypted, dict),
        ):
            measure_task(name, task, convert(**SMALL_SALE))
            measure_task(f"{name}, 55 KB", task, convert(**LARGE_SALE), max(1, SIZE // 10))
        measure_async("`aenqueue()`", lambda user: shop.plain.aenqueue(user, sale=SMALL_SALE))
        measure_async("in FastAPI", request)
        measure_async("in FastAPI, 30 concurrently", request, 30)
        measure_task("a coroutine among blocking handlers", shop.coroutine)
        measure("key", lambda user: shop.plain.using(key=f"sale-{user}").enqueue(user, sale=SMALL_SALE))
        measure("replace", replace)
        measure_task("debounce", shop.debounced)
        measure_task("customer and order", shop.ordered)
        measure_task("a limit for each user", shop.limited)
        measure_task("one limit of 5", shop.plain.using(limit=Limit("provider", 5)))
        if SETTINGS["store"] == "postgresql":
            measure_sessions()
    for pool, task in (("asyncio", shop.coroutine), ("processes", shop.plain)):
        if is_wanted(row := f"pool `{pool}`"):
            with shop.worker(f"--pool {pool}"):
                measure_task(row, task)
