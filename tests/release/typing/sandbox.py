"""How users' tests are written, for the type checkers: this file is checked, never run."""

from typing import Any, assert_type
from unittest.mock import ANY

from taskmq import App, Context, Handle
from taskmq.testing import Enqueued, Sandbox, running

app = App("memory://")


@app.task
def send(to: str, n: int = 1) -> str:
    return to * n


@app.task
async def load(url: str) -> int:
    return len(url)


with Sandbox(app) as tasks:
    assert_type(tasks.run("1h", raise_errors=False), int)
    # An assertion takes the handler's arguments, and knows its result.
    assert_type(tasks.assert_enqueued(send.using(queue="mail"), "ada", n=2), Enqueued[str])
    assert_type(tasks.assert_enqueued(load, ANY).handle, Handle[int])
    tasks.assert_enqueued(send, 3)  # type: ignore[arg-type]
    tasks.assert_enqueued(send)  # type: ignore[call-arg]
    tasks.assert_enqueued(app.ref("billing.charge"), 7, x=None)
    assert_type(tasks.enqueued(send)[0].handle.result(), str)
    assert_type(tasks.enqueued(), list[Enqueued[Any]])

with running(send, attempt=2) as context:
    assert_type(context, Context)


async def test() -> None:
    assert_type(await tasks.arun(), int)
