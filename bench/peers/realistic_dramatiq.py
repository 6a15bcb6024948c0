"""The realistic workload on Dramatiq, which has neither idempotency keys nor partitions."""

# mypy: ignore-errors

import dramatiq
import workload
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import CurrentMessage

broker = RedisBroker(url=workload.URL)
broker.add_middleware(CurrentMessage())
dramatiq.set_broker(broker)
DELAY_MS = int(1000 * workload.RETRY_DELAY)


@dramatiq.actor(min_backoff=DELAY_MS, max_backoff=DELAY_MS)
def job(number, enqueued, payload):
    workload.run(number, enqueued, CurrentMessage.get_current_message().options.get("retries", 0) + 1)


def publish():
    for number in workload.numbers():
        job.send(*workload.arguments(number))
