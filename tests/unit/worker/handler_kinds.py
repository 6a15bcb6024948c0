"""Handlers and hooks of every kind that can be called, in a module that child processes can import."""

import asyncio
import concurrent.futures
import functools
import os
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from taskmq import App, Context, Retry

app = App(os.environ.get("KINDS_URL", "memory://"))
said = Path(os.environ.get("KINDS_SAID", os.devnull))

bound: ContextVar[str] = ContextVar("bound", default="nothing")
bound_later: ContextVar[str] = ContextVar("bound_later", default="nothing")
left: ContextVar[str] = ContextVar("left", default="nothing")

LATER = Retry(max_attempts=2, backoff="fixed", base=3600, jitter=False)


def say(*values: object) -> None:
    with said.open("a") as file:
        file.write(" ".join(map(str, values)) + "\n")


@app.on("before_run")
def bind(context: Context) -> None:
    bound.set(context.task_id)


@app.on("before_run")
async def bind_later(context: Context) -> None:
    await asyncio.sleep(0)
    bound_later.set(context.task_id)


@app.on("after_run")
def look(context: Context, _: object) -> None:
    say("after", context.task_id, bound.get(), bound_later.get(), left.get())


@app.on("dead")
async def mourn(context: Context, _: object) -> None:
    await asyncio.sleep(0)
    say("dead", context.task_id, bound.get())


def find(name: str) -> list[str]:
    """What is bound, and what the task before has left; then leave something."""
    values = [bound.get(), bound_later.get(), left.get()]
    left.set(name)
    return values


def ordinary(function: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator as people write them, who know nothing of coroutines."""

    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return inner


async def waits(name: str) -> list[str]:
    await asyncio.sleep(0)
    return await asyncio.create_task(asyncio.sleep(0, find(name)))


async def does_not_wait(name: str) -> list[str]:
    return find(name)


async def forgets_to_await(name: str) -> Any:
    return waits(name)


class Callable_:
    async def __call__(self, name: str) -> list[str]:
        return await waits(name)


KINDS = {
    "plain": find,
    "short": does_not_wait,
    "waits": waits,
    "decorated": ordinary(waits),
    "partial": functools.partial(waits),
    "lambda": lambda name: waits(name),
    "object": Callable_(),
    "nested": forgets_to_await,
}
for kind, function in KINDS.items():
    app.task(name=kind, retry=Retry(max_attempts=1))(function)


async def cancels_its_helper() -> None:
    helper = asyncio.create_task(asyncio.Event().wait())
    await asyncio.sleep(0)
    helper.cancel()
    await helper


def raises(error: type[BaseException]) -> Callable[[], None]:
    def handler() -> None:
        raise error

    return handler


app.task(name="helper", retry=LATER)(cancels_its_helper)
app.task(name="decorated_helper", retry=LATER)(ordinary(cancels_its_helper))
app.task(name="future", retry=LATER)(raises(concurrent.futures.CancelledError))
app.task(name="own_loop", retry=LATER)(raises(asyncio.CancelledError))
app.task(name="never", retry=Retry(max_attempts=3, never=(asyncio.CancelledError,)))(cancels_its_helper)


async def careless() -> object:
    return app.ref("plain").enqueue("careless").result()  # without await


app.task(name="careless", retry=Retry(max_attempts=1))(careless)


async def endless() -> None:
    await asyncio.Event().wait()


app.task(name="endless", timeout=0.02, retry=Retry(max_attempts=1))(endless)
app.task(name="decorated_endless", timeout=0.02, retry=Retry(max_attempts=1))(ordinary(endless))
