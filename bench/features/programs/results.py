"""The median time from a handler's return to that of ``result()`` or ``aresult()``, for up to SIZE waiters."""

import asyncio
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from bench.features.programs import shop
from bench.features.programs.meter import SIZE, TIMEOUT, is_wanted, measurement

WAITS = {
    "a task of 10 ms": (0.01, 30, 1),
    "a task of 1 s": (1.0, 30, 10),
    f"{SIZE} concurrent tasks of 2 s": (2.0, SIZE, SIZE),
}
"""The mean duration of the tasks, their number, and the number of waiters."""


def in_threads(durations: list[float], waiters: int) -> list[float]:
    def wait(seconds: float) -> float:
        returned_at = shop.sleep.enqueue(seconds).result(timeout=TIMEOUT)
        return time.time() - returned_at

    with ThreadPoolExecutor(waiters) as threads:
        return list(threads.map(wait, durations))


def in_coroutines(durations: list[float], waiters: int) -> list[float]:
    delays = []

    async def wait(own_durations: list[float]) -> None:
        for seconds in own_durations:
            returned_at = await (await shop.sleep.aenqueue(seconds)).aresult(timeout=TIMEOUT)
            delays.append(time.time() - returned_at)

    async def wait_for_all() -> None:
        await asyncio.gather(*(wait(durations[first::waiters]) for first in range(waiters)))

    asyncio.run(wait_for_all())
    return delays


with shop.worker(f"--pool asyncio --concurrency {2 * max(SIZE, 10)}"):
    for method, run in (("result", in_threads), ("aresult", in_coroutines)):
        run([0.05] * 4, 4)
        for title, (mean_duration, count, waiter_count) in WAITS.items():
            if is_wanted(row := f"`{method}()` of {title}"):
                generator = random.Random(1)
                task_durations = [generator.uniform(0.5, 1.5) * mean_duration for _ in range(count)]
                with measurement(row, count) as figures:
                    figures["delay"] = statistics.median(run(task_durations, waiter_count))
