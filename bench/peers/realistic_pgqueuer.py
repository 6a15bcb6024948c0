"""The realistic workload on pgqueuer, which has deduplication keys but no partitions. Run it to start the worker."""

# mypy: ignore-errors

import asyncio
import json
import sys
import time
from datetime import timedelta

import asyncpg
import uvloop
import workload
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.domain.errors import RetryRequested
from pgqueuer.queries import Queries


async def work():
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(workload.URL)))

    @queuer.entrypoint("job")
    async def handle(job):
        started = time.monotonic()
        number, enqueued, _ = json.loads(job.payload)
        await asyncio.sleep(workload.WAIT)
        try:
            workload.finish(number, enqueued, started, job.attempts + 1)
        except workload.PlannedError:
            raise RetryRequested(timedelta(seconds=workload.RETRY_DELAY)) from None

    await queuer.run(batch_size=workload.CONCURRENCY // 2, max_concurrent_tasks=workload.CONCURRENCY)


async def enqueue():
    queries = Queries(AsyncpgDriver(await asyncpg.connect(workload.URL)))
    if sys.argv[1] == "fill":
        await queries.install()
    for number in workload.numbers():
        key = f"job-{number}" if workload.is_large(number) else None
        await queries.enqueue("job", json.dumps(workload.arguments(number)).encode(), dedupe_key=key)


def publish():
    uvloop.run(enqueue())


if __name__ == "__main__":
    uvloop.run(work())
