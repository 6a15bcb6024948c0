"""The scenarios of ``flood.py`` on taskmq, with a partition for each customer."""

# mypy: ignore-errors

import asyncio
from contextlib import asynccontextmanager

from flood import SLOTS, URL, run, work

from taskmq import App

app = App(URL)
task = app.task(name="work", partition=lambda customer, **_: customer)(work)


@asynccontextmanager
async def open_worker():
    with app.worker(concurrency=SLOTS):
        yield


with app:
    asyncio.run(run(task.aenqueue, open_worker))
