"""pgqueuer, for PostgreSQL: coroutines over asyncpg on uvloop; a hundred are enqueued in one statement.

As a program it is the worker: ``pgq run`` of 1.6 fails with the versions of typer that pip finds for it.
"""

# mypy: ignore-errors

import asyncpg
import uvloop
from peer import URL, coroutines, mark
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries

queries = None


async def work():
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(URL)))

    @queuer.entrypoint("noop")
    async def noop(job):
        mark(int(job.payload))

    await queuer.run(batch_size=100)


async def start():
    global queries
    queries = Queries(AsyncpgDriver(await asyncpg.connect(URL)))
    await queries.install()


async def hundred(values):
    await queries.enqueue(["noop"] * len(values), [str(value).encode() for value in values], [0] * len(values))


def publish():
    coroutines(lambda value: queries.enqueue("noop", str(value).encode()), start, hundred)


if __name__ == "__main__":
    uvloop.run(work())
