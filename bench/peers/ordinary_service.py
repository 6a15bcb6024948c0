"""The service of ``bench.comparison.ordinary``, shared by each library's program.

A request inserts a row and enqueues a task in one transaction. The tasks use three queues in turn, and a handler waits
2 ms and appends its start latency to the file MARKS.

The environment provides URL, MARKS and CONCURRENCY. Behind a pooler, it also provides POLL_INTERVAL.
"""

# mypy: ignore-errors

import asyncio
import os
import random
import sys
import time

import psycopg

URL = os.environ["URL"]
CONCURRENCY = int(os.environ["CONCURRENCY"])
POLL_INTERVAL = float(os.environ["POLL_INTERVAL"]) if "POLL_INTERVAL" in os.environ else None
QUEUES = ["default", "mail", "reports"]
HANDLER_TIME, PAYLOAD = 0.002, "x" * 96
_marks = os.open(os.environ["MARKS"], os.O_WRONLY | os.O_APPEND)


async def handle(enqueued, payload):
    """Do a handler's work."""
    latency = time.monotonic() - enqueued
    await asyncio.sleep(HANDLER_TIME)
    os.write(_marks, f"{latency}\n".encode())


def serve_requests(enqueue):
    """For each input line ``COUNT RATE``, make that many requests at random times, and then print a line.

    ``enqueue`` receives the connection, the queue and the handler's arguments.
    """
    with psycopg.connect(URL, autocommit=True) as connection:
        connection.execute("CREATE TABLE orders (id bigserial PRIMARY KEY, payload text)")
        for count, rate in map(str.split, sys.stdin):
            due, pauses = time.monotonic(), random.Random(1)
            for number in range(int(count)):
                due += pauses.expovariate(float(rate))
                time.sleep(max(0.0, due - time.monotonic()))
                with connection.transaction():
                    connection.execute("INSERT INTO orders (payload) VALUES (%s)", [PAYLOAD])
                    enqueue(connection, QUEUES[number % len(QUEUES)], enqueued=time.monotonic(), payload=PAYLOAD)
            print(flush=True)
