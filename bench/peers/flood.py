"""The scenarios of ``bench.comparison.fairness``, in one process that enqueues and runs the tasks.

TASKS and URL are set, and the command line names the scenario:

flood  prints, for each small customer, the seconds and the number of other starts from its enqueue to its start
cost   prints an empty line before and after its empty tasks, and exits when its input has ended
"""

# mypy: ignore-errors

import asyncio
import json
import os
import sys
import time

URL, TASKS = os.environ["URL"], int(os.environ["TASKS"])
SLOTS, TASK_SECONDS = 16, 0.1
SMALL_CUSTOMERS, ARRIVAL_INTERVAL = 10, 0.2
CONCURRENT_ENQUEUES, TIMEOUT = 50, 300

starts = []
"""The customer and the time of each start."""


async def work(customer: str, seconds: float) -> None:
    starts.append((customer, time.monotonic()))
    if seconds:
        await asyncio.sleep(seconds)


async def enqueue_all(enqueue, customers, seconds):
    for first in range(0, len(customers), CONCURRENT_ENQUEUES):
        await asyncio.gather(*(enqueue(name, seconds) for name in customers[first : first + CONCURRENT_ENQUEUES]))


async def until(condition):
    async with asyncio.timeout(TIMEOUT):
        while not condition():  # noqa: ASYNC110  # a handler may run on another thread's loop
            await asyncio.sleep(0.01)


async def flood(enqueue, open_worker):
    """Enqueue the flood before the worker starts, so that a slow producer leaves the same backlog."""
    await enqueue_all(enqueue, ["large"] * TASKS, TASK_SECONDS)
    arrivals = {}
    async with open_worker():
        await until(lambda: len(starts) >= 2 * SLOTS)
        for number in range(SMALL_CUSTOMERS):
            arrivals[f"small-{number}"] = time.monotonic(), len(starts)
            await enqueue(f"small-{number}", TASK_SECONDS)
            await asyncio.sleep(ARRIVAL_INTERVAL)
        await until(lambda: arrivals.keys() <= {customer for customer, _ in starts})
    if max(start_count for _, start_count in arrivals.values()) + SLOTS >= TASKS:
        sys.exit(f"the flood of {TASKS} tasks ended before the last small customer arrived; use more tasks")
    waits = [
        (started_at - arrivals[customer][0], position - arrivals[customer][1])
        for position, (customer, started_at) in enumerate(starts)
        if customer in arrivals
    ]
    print(json.dumps(waits), flush=True)


async def cost(enqueue, open_worker):
    async with open_worker():
        for count in (CONCURRENT_ENQUEUES, TASKS):  # the first round warms up
            starts.clear()
            await enqueue_all(enqueue, [f"customer-{number % 100}" for number in range(count)], 0)
            await until(lambda: len(starts) >= count)
            print(flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def run(enqueue, open_worker):
    """Run the named scenario. ``enqueue`` has the arguments of ``work``, and ``open_worker`` is a context manager."""
    await {"flood": flood, "cost": cost}[sys.argv[1]](enqueue, open_worker)
