"""Measure two servers on one database: unevenly spread workers, lock waits and total throughput."""

import asyncio
import time
from contextlib import ExitStack, closing

from sqlalchemy import Connection, text

from bench.server.served import QUEUE, Served
from bench.server.sockets import Worker, workers
from bench.support.common import BODY, Median, alternate, duration, fill, rate, report
from bench.support.cpu import processor
from bench.tenants.flood import Flood
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._server.database.engine import Database

WORKERS, SECONDS, ROUNDS, TASKS = 22, 2.0, 3, 5_000
LOCKED = {
    "postgresql": "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type='Lock'",
    "mysql": "SELECT count(*) FROM information_schema.innodb_trx WHERE trx_state='LOCK WAIT'",
}
"""For each database, the query that counts the sessions that are waiting for a lock."""
LOOK = 0.01


def spread(at: Served) -> None:
    """Compare workers split ten to one with an even split. All claim from one queue, one task at a time."""
    with at.client() as api:
        queue_id = next(iter(api.list_queues(name=QUEUE))).queue_id
    store = at.stores.of(at.environment)
    lone = WORKERS // 11
    shares: list[float] = []
    waited: list[float] = []

    def measure(fewer: int, other: Served) -> float:
        fill(store, TASKS, lambda i: Message(id=new_id(), queue=queue_id, handler="bench", version="v1", body=BODY))
        done, waiting = asyncio.run(_claimed(at, other, fewer))
        total = sum(done)
        waited.append(waiting / total)
        if fewer == lone:
            shares.append((sum(done[-lone:]) / lone) / (sum(done[:-lone]) / (WORKERS - lone)))
        return total / SECONDS

    with at.another() as other:
        uneven, even = alternate([lambda: measure(lone, other), lambda: measure(WORKERS // 2, other)], ROUNDS)
    report(
        f"throughput of {WORKERS} workers split 10 to 1 over two servers, relative to an even split",
        at.name,
        uneven,
        ratio=uneven.over(even),
    )
    share = Median(shares)
    report(
        "tasks per worker on the server with fewer workers, relative to the other server",
        at.name,
        share,
        lambda value: f"{value:.2f} ×",
    )
    if at.name != "SQLite":
        report("time spent waiting for database locks, per task", at.name, Median(waited), duration)


async def _claimed(at: Served, other: Served, fewer: int) -> tuple[list[int], float]:
    """Return each worker's task count, with the smaller group last, and the seconds spent waiting for locks."""
    idle = [*await workers(at, WORKERS - fewer, 1), *await workers(other, fewer, 1)]
    end = time.perf_counter() + SECONDS

    async def work(worker: Worker) -> int:
        done = 0
        while time.perf_counter() < end:
            done += await worker.round(1)
        return done

    locked = asyncio.create_task(asyncio.to_thread(_waited, at.database, end))
    done = await asyncio.gather(*map(work, idle))
    await asyncio.gather(*(worker.close() for worker in idle))
    return done, await locked


def _waited(url: str, end: float) -> float:
    with closing(Database(url)) as database, database.engine.connect() as connection:
        if connection.dialect.name not in LOCKED:
            return 0.0
        return _looked(connection, end)


def _looked(connection: Connection, end: float) -> float:
    """Sample at regular intervals, and count one interval for each session that is waiting."""
    waiter_count = looks = 0
    began = time.perf_counter()
    while time.perf_counter() < end:
        waiter_count += int(connection.execute(text(LOCKED[connection.dialect.name])).scalar_one())
        connection.rollback()
        looks += 1
        time.sleep(LOOK)
    return waiter_count * (time.perf_counter() - began) / looks


def peak(at: Served) -> None:
    """Compare two applications that flood one server with two that each flood a separate server."""
    costs: list[float] = []

    def measure(*servers: Served) -> float:
        with ExitStack() as stack:
            floods = [stack.enter_context(Flood(node, f"peak{i}")) for i, node in enumerate(servers)]
            used = processor(at.process.pid)
            time.sleep(SECONDS)
            used = processor(at.process.pid) - used
        total = sum(flood.rate for flood in floods)
        if servers == (at, at):
            costs.append(used / SECONDS / total)
        return total

    with at.another() as other:
        one_server, two = alternate([lambda: measure(at, at), lambda: measure(at, other)], ROUNDS)
    report("peak throughput of one server, submitting and running at the same time", at.name, one_server, rate)
    report("server CPU time per task at peak throughput", at.name, Median(costs), duration)
    report("peak throughput of two servers, relative to one", at.name, two, ratio=two.over(one_server))
