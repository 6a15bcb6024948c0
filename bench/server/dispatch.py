"""Measure claim, start and finish over WebSocket, relative to the library's reserve and settle on the same database.

A server accepts 128 connections. This benchmark uses 120, which is more than the rate needs.
"""

import asyncio
import time

from bench.server.served import Served
from bench.server.sockets import workers
from bench.support.common import BODY, alternate, fill, report, work_off
from taskmq._model.ids import new_id
from taskmq._model.message import Message

CONNECTIONS, ROUNDS = 120, 3
MOST = {1: 2500, 10: 10_000}
"""An upper bound on the tasks per second, for any batch size on a typical machine."""


def rates(at: Served, seconds: int) -> None:
    """Measure claims of one and of ten tasks. The library uses one thread."""
    with at.client() as api:
        queue_id = next(iter(api.list_queues(name="initial"))).queue_id
    served, alone = at.stores.of(at.environment), at.store()
    for n, expected_rate in MOST.items():

        def over_sockets(n: int = n, expected_rate: int = expected_rate) -> float:
            fill(served, expected_rate * (seconds + 2), lambda i: _message(queue_id))
            return asyncio.run(_over_sockets(at, n, seconds))

        def library(n: int = n, expected_rate: int = expected_rate) -> float:
            fill(alone, expected_rate * seconds, lambda i: _message("q"))
            return work_off(alone, expected_rate * seconds, n)

        ours, theirs = alternate([over_sockets, library], ROUNDS)
        label = f"tasks dispatched to {CONNECTIONS} workers, {n} per claim, relative to the library"
        report(label, at.name, ours, ratio=ours.over(theirs))


def _message(queue: str) -> Message:
    return Message(id=new_id(), queue=queue, handler="bench", version="v1", body=BODY)


async def _over_sockets(at: Served, n: int, seconds: int) -> float:
    """Return the total tasks per second of all workers."""
    idle = await workers(at, CONNECTIONS, n)
    begin = time.perf_counter() + 1.0  # the first second is a warm-up
    done = 0

    async def work(index: int) -> None:
        nonlocal done
        while (now := time.perf_counter()) < begin + seconds:
            count = await idle[index].round(n)
            done += count if now >= begin else 0

    await asyncio.gather(*(work(i) for i in range(CONNECTIONS)))
    rate = done / (time.perf_counter() - begin)
    await asyncio.gather(*(worker.close() for worker in idle))
    return rate
