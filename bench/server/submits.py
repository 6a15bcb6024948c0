"""Submits over HTTP: single ones relative to a bare web app, and batches relative to the library."""

import asyncio
import http.client
import json
import re
import threading
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from urllib.parse import urlsplit

from bench.server.served import SERVER, Served
from bench.support.common import ARGUMENT, BODY, alternate, report
from bench.support.cpu import Load, Rate
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Enqueue

CLIENTS, BATCH, ROUNDS = 16, 100, 3
TASK = {"queue": "initial", "handler": "bench", "payload": ARGUMENT}
CONNECTIONS = 32
NO_RATE_LIMIT = {"TASKMQ_REQUEST_RATE": "1000000", "TASKMQ_REQUEST_BURST": "1000000"}
"""Settings for the single submits, which the default of 200 requests a second per token would limit."""
_CONTENT_LENGTH = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


def single_rates(at: Served, duration: float) -> None:
    """Compare single submits with the app in ``bare.py``. Each round takes ``duration`` seconds."""
    with at.another(SERVER, **NO_RATE_LIMIT) as server, at.another(("-m", "bench.server.bare")) as bare:
        for connections, name in ((1, "one connection"), (CONNECTIONS, f"{CONNECTIONS} connections")):
            sides = [partial(_single_rate, side, connections, duration) for side in (server, bare)]
            ours, theirs = alternate(sides, ROUNDS)
            report(
                f"single submits from {name}, relative to a bare Starlette app", at.name, ours, ratio=ours.over(theirs)
            )


def batch_rates(at: Served, batches: int) -> None:
    """Compare batch submits with the library's enqueueing. Each client sends ``batches`` batches per round."""
    tasks = CLIENTS * batches * BATCH
    ours, library = alternate(
        [partial(_together, tasks, partial(submit, at, batches)) for submit in (_batches, _library)], ROUNDS
    )
    row = f"tasks submitted in batches of {BATCH} by {CLIENTS} clients, relative to the library"
    report(row, at.name, ours, ratio=ours.over(library))


def _single_rate(at: Served, connections: int, duration: float) -> float:
    """Return the submits per second. The clients write raw HTTP, so that they leave the processor to the server."""
    address, body = urlsplit(at.url), json.dumps(TASK)
    head = (
        f"POST /v1/tasks HTTP/1.1\r\nHost: {address.netloc}\r\nAuthorization: Bearer {at.token}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    )

    async def submit_until(end: float) -> int:
        reader, writer = await asyncio.open_connection(address.hostname, address.port)
        count = 0
        with closing(writer):
            while time.perf_counter() < end:
                writer.write(f"{head}Idempotency-Key: {new_id()}\r\n\r\n{body}".encode())
                response = await reader.readuntil(b"\r\n\r\n")
                length = _CONTENT_LENGTH.search(response)
                assert response.startswith(b"HTTP/1.1 201"), response
                assert length is not None
                await reader.readexactly(int(length[1]))
                count += 1
        return count

    async def measure() -> float:
        load, start = Load(), time.perf_counter()
        counts = await asyncio.gather(*(submit_until(start + duration) for _ in range(connections)))
        return load.rate_of(sum(counts))

    return asyncio.run(measure())


def _together(tasks: int, work: Callable[[], None]) -> Rate:
    """Return the rate of all clients, which together submit this many tasks."""
    threads, load = [threading.Thread(target=work) for _ in range(CLIENTS)], Load()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return load.rate_of(tasks)


def _post(line: http.client.HTTPConnection, path: str, body: object, headers: dict[str, str]) -> None:
    line.request("POST", path, json.dumps(body).encode(), {"Content-Type": "application/json", **headers})
    response = line.getresponse()
    content = response.read()
    assert response.status in (200, 201), content[:300]


def _batches(at: Served, count: int) -> None:
    line = http.client.HTTPConnection(urlsplit(at.url).netloc)
    for _ in range(count):
        items = [{**TASK, "idempotency_key": new_id()} for _ in range(BATCH)]
        _post(line, "/v1/tasks:batch", {"items": items}, {"Authorization": f"Bearer {at.token}"})
    line.close()


def _library(at: Served, count: int) -> None:
    for _ in range(count):
        messages = [Message(id=new_id(), queue="q", handler="bench", body=BODY, key=new_id()) for _ in range(BATCH)]
        at.store().enqueue(Enqueue(messages=messages))
