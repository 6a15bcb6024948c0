"""The types of resources."""

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from typing import assert_type

from taskmq import App, Resource
from taskmq.testing import Sandbox

app = App("memory://")


@app.resource
def settings() -> Iterator[dict[str, int]]:
    yield {}


@app.resource
async def client() -> AsyncIterator[str]:
    yield ""


@app.resource
async def pool() -> AsyncGenerator[bytes]:
    yield b""


assert_type(settings, Resource[dict[str, int]])
assert_type(client.get(), str)
assert_type(pool.get(), bytes)
Sandbox(app, resources={client: "fake", pool: object()})
