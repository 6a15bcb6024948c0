"""The app of a web shop, with a handler for each feature."""

import asyncio
import base64
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any

from pydantic import BaseModel

from bench.features.programs.meter import SETTINGS, background_process, record_task, until
from taskmq import App, Debounce, Encrypted, Limit, current

USERS = 40
app = App(encryption_keys=[base64.urlsafe_b64encode(bytes(32)).decode()])
observer = App(SETTINGS["url"])
"""An app whose round trips are not counted."""


@contextmanager
def worker(options: str = "") -> Iterator[None]:
    """Run a worker process. The block begins when it has registered."""
    with background_process(f"taskmq worker {__name__}:app --log-level error --queues default {options}"):
        until(observer.workers)
        yield


class Line(BaseModel):
    sku: str
    count: int
    price: Decimal
    added: datetime


class Sale(BaseModel):
    email: str
    lines: list[Line]


@app.task
def plain(user: int, sale: dict[str, Any]) -> int:
    return user


@app.task
async def coroutine(user: int, sale: dict[str, Any]) -> int:
    return user


@app.task
def with_model(user: int, sale: Sale) -> int:
    return user


@app.task
def encrypted(user: int, sale: Annotated[dict[str, Any], Encrypted]) -> int:
    return user


@app.task(debounce=lambda user, **_: Debounce(user % USERS, wait="0.2s"))
def debounced(user: int, sale: dict[str, Any]) -> None: ...


@app.task(limit=lambda user, **_: Limit(f"user:{user % USERS}", 2))
def limited(user: int, sale: dict[str, Any]) -> None: ...


@app.task(partition=lambda user, **_: f"c{user % USERS}", ordered_by=lambda user, **_: f"o{user % (3 * USERS)}")
def ordered(user: int, sale: dict[str, Any]) -> None: ...


@app.task
def recorded() -> None:
    record_task()


@app.task
async def sleep(seconds: float) -> float:
    await asyncio.sleep(seconds)
    return time.time()


@app.task
def add_one(number: int) -> int:
    return number + 1


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def chain(length: int) -> Any:
    value: Any = 0
    for _ in range(length):
        value = add_one.step(value)
    return value


@app.task
def fan_out(width: int) -> Any:
    return total.step([add_one.step(0) for _ in range(width)])


@app.task
def children(width: int) -> int:
    task = current()
    return sum(task.results([task.spawn(str(number), add_one.message(0)) for number in range(width)]))


@app.task
def awaited_children(length: int) -> int:
    task, value = current(), 0
    for number in range(length):
        value = task.result(task.spawn(str(number), add_one.message(value)))
    return value


@app.task
def checkpoints(length: int) -> int:
    return sum(current().checkpoint(f"step-{number}", int, 1) for number in range(length))


@app.task
def events(count: int) -> int:
    for number in range(count):
        current().emit(number)
    return count


@app.task
def messages(count: int) -> int:
    return sum(current().receive(f"message-{number}") for number in range(count))
