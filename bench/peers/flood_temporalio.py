"""The scenarios of ``flood.py`` on Temporal, with a fairness key for each customer.

The tasks are standalone activities, which cost less than workflows.
"""

# mypy: ignore-errors

import asyncio
import uuid
from datetime import timedelta

from flood import SLOTS, URL, run, work
from temporalio import activity
from temporalio.client import Client
from temporalio.common import Priority
from temporalio.worker import Worker

task = activity.defn(name="work")(work)


async def main():
    client = await Client.connect(URL)

    def enqueue(customer, seconds):
        return client.start_activity(
            task,
            args=[customer, seconds],
            id=uuid.uuid4().hex,
            task_queue="default",
            start_to_close_timeout=timedelta(seconds=60),
            priority=Priority(fairness_key=customer),
        )

    await run(enqueue, lambda: Worker(client, task_queue="default", activities=[task], max_concurrent_activities=SLOTS))


asyncio.run(main())
