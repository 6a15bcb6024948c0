"""The ordinary service on pgqueuer, which has an entrypoint for each queue."""

# mypy: ignore-errors

import json
from datetime import timedelta
from functools import cache

import asyncpg
import ordinary_service as service
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver, SyncPsycopgDriver
from pgqueuer.domain.types import ListenerMode
from pgqueuer.queries import Queries, SyncQueries


async def create_tables():
    await Queries(AsyncpgDriver(await asyncpg.connect(service.URL))).install()


async def handle(job):
    await service.handle(**json.loads(job.payload))


async def run_worker():
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(service.URL)))
    for queue in service.QUEUES:
        queuer.entrypoint(queue)(handle)
    polling = {}
    if service.POLL_INTERVAL:
        polling = {"listener_mode": ListenerMode.disabled, "dequeue_timeout": timedelta(seconds=service.POLL_INTERVAL)}
    await queuer.run(batch_size=service.CONCURRENCY // 2, max_concurrent_tasks=service.CONCURRENCY, **polling)


def install():
    uvloop.run(create_tables())


def work():
    uvloop.run(run_worker())


@cache
def queries_of(connection):
    return SyncQueries(SyncPsycopgDriver(connection))


def enqueue(connection, queue, **arguments):
    queries_of(connection).enqueue(queue, json.dumps(arguments).encode())


def publish():
    service.serve_requests(enqueue)
