"""An app for simulations of customers with tasks of different durations."""

import time
from collections import defaultdict
from contextlib import ExitStack
from random import Random

from taskmq import App, QueueConfig


class Shop:
    """An app that records when each customer's tasks run."""

    def __init__(self, url: str = "memory://", **settings: str) -> None:
        self.app = App(url, queues={"default": QueueConfig(**{"share": "time"} | settings)})
        self.app.store.configure_queues(self.app.config.queues)
        self.runs: dict[str, list[tuple[float, float, int]]] = defaultdict(list)
        """Each customer's starts, as (time, duration, number of the task)."""
        self.random, self.began_at = Random(1), time.monotonic()

        @self.app.task(name="job")
        def job(customer: str, seconds: float, number: int) -> None:
            self.runs[customer].append((time.monotonic() - self.began_at, seconds, number))
            time.sleep(seconds)

        self.job = job

    def add(self, customer: str, count: int, *mean_seconds: float, orders: int = 0, **options) -> None:
        """Enqueue tasks whose durations vary around one of the means, optionally spread over several orders."""
        messages = []
        for number in range(count):
            order = {"ordered_by": f"{customer}/{number % orders}"} if orders else {}
            seconds = self.random.choice(mean_seconds) * self.random.uniform(0.5, 1.5)
            task = self.job.using(**{"partition": customer} | options | order)
            messages.append(task.message(customer, seconds, number))
        self.app.enqueue_many(messages)

    def workers(self, *slots: int) -> ExitStack:
        stack = ExitStack()
        stack.enter_context(self.app)
        for count in slots:
            stack.enter_context(self.app.worker(concurrency=count))
        return stack

    def used_slots(self, customer: str, start: float, end: float) -> float:
        """Return how many slots a customer has held on average in this period."""
        runs = self.runs[customer]
        return sum(max(0, min(end, at + seconds) - max(start, at)) for at, seconds, _ in runs) / (end - start)
