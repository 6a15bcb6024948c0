"""The realistic workload on Celery, which has neither idempotency keys nor partitions."""

# mypy: ignore-errors

import workload
from celery import Celery

app = Celery("realistic_celery", broker=workload.URL)
app.conf.update(task_ignore_result=True, worker_prefetch_multiplier=128, broker_connection_retry_on_startup=True)


@app.task(name="job", bind=True, autoretry_for=(workload.PlannedError,), default_retry_delay=workload.RETRY_DELAY)
def job(self, number, enqueued, payload):
    workload.run(number, enqueued, self.request.retries + 1)


def publish():
    for number in workload.numbers():
        job.delay(*workload.arguments(number))
