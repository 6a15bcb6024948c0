"""The realistic workload on taskmq."""

# mypy: ignore-errors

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
IS_ASYNC = workload.SAME_WORK == "pgqueuer"
job = app.task(name="job", retry=retry)(in_coroutine if IS_ASYNC else in_thread)


def task_for(number):
    if not workload.is_large(number) or workload.SAME_WORK == "celery":
        return job
    partition = {} if workload.SAME_WORK else {"ordered_by": number // 2 % 1000}
    return job.using(key=f"job-{number}", **partition)


async def enqueue():
    for number in workload.numbers():
        await task_for(number).aenqueue(*workload.arguments(number))


def publish():
    if IS_ASYNC:
        asyncio.run(enqueue())
    else:
        for number in workload.numbers():
            task_for(number).enqueue(*workload.arguments(number))
