"""The realistic workload on taskmq."""

# mypy: ignore-errors
from __future__ import annotations

import asyncio
import time

import workload

from taskmq import App, Retry, current

app = App(workload.URL)


def in_thread(number: int, enqueued: float, payload: str) -> None:
    workload.run(number, enqueued, current().attempt)


async def in_coroutine(number: int, enqueued: float, payload: str) -> None:
    started = time.monotonic()
    await asyncio.sleep(workload.WAIT)
    workload.finish(number, enqueued, started, current().attempt)


retry = Retry(max_attempts=2, backoff="fixed", base=workload.RETRY_DELAY, jitter=False)
job = app.task(name="job", retry=retry)(in_coroutine if workload.SAME_WORK else in_thread)


def publish():
    for number in workload.numbers():
        partition = {} if workload.SAME_WORK else {"ordered_by": number // 2 % 1000}
        task = job.using(key=f"job-{number}", **partition) if workload.is_large(number) else job
        task.enqueue(*workload.arguments(number))
