"""Measure the server's memory for an idle worker's connection."""

import asyncio

from bench.server.served import Served
from bench.server.sockets import workers
from bench.support.common import Median, memory, report
from bench.support.worker_processes import own_memory

CONNECTIONS = 100


def idle_connections(at: Served) -> None:
    """Report the memory for each connection that has sent ``hello`` and claims nothing."""
    report("server memory per idle worker connection", at.name, Median([asyncio.run(_grown(at)) / CONNECTIONS]), memory)


async def _grown(at: Served) -> int:
    for worker in await workers(at, 1, 1):  # exclude the memory that is allocated only once
        await worker.close()
    before = own_memory(at.process.pid)
    idle = await workers(at, CONNECTIONS, 1)
    await asyncio.sleep(1)
    grown = own_memory(at.process.pid) - before
    await asyncio.gather(*(worker.close() for worker in idle))
    return grown
