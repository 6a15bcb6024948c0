"""The realistic workload on taskmq."""

# mypy: ignore-errors
from __future__ import annotations

import workload

from taskmq import App, Retry, current

app = App(workload.URL)


@app.task(name="job", retry=Retry(max_attempts=2, backoff="fixed", base=workload.RETRY_DELAY, jitter=False))
def job(number: int, enqueued: float, payload: str) -> None:
    workload.run(number, enqueued, current().attempt)


def publish():
    for number in workload.numbers():
        task = job.using(key=f"job-{number}", ordered_by=number // 2 % 1000) if workload.is_large(number) else job
        task.enqueue(*workload.arguments(number))
