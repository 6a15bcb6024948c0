"""Saq, with 100 worker slots."""

# mypy: ignore-errors

from peer import URL, coroutines, mark
from saq import Queue

queue = Queue.from_url(URL)


async def noop(ctx, *, value):
    mark(value)


settings = {"queue": queue, "functions": [noop], "concurrency": 100}


def publish():
    coroutines(lambda value: queue.enqueue("noop", value=value), queue.connect)
