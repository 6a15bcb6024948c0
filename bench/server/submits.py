"""Submits over HTTP: one by one, and in batches of a hundred beside the library's publishes."""

from __future__ import annotations

import http.client
import json
import threading
from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

from bench.common import ARGUMENT, BODY, Median, alternate, report, seconds
from bench.server.served import Served
from taskmq._utils.ids import new_id
from taskmq.message import Message
from taskmq.transport.base import Publish

CLIENTS, BATCH, ROUNDS = 16, 100, 3
TASK = {"queue": "initial", "handler": "bench", "payload": ARGUMENT}
FEW = 300
"""Requests of a client: a token may send 200 a second."""


def rates(at: Served, batches: int) -> None:
    """Of one client, of sixteen, and of sixteen with so many batches each."""
    for clients in (1, CLIENTS):
        each = FEW // clients
        figure = Median([each * clients / _together(clients, partial(_singles, at, each)) for _ in range(ROUNDS)])
        report(f"single submits, {clients} client{'s' * (clients > 1)}", at.name, figure)
    there = CLIENTS * batches * BATCH
    ours, library = alternate(
        [lambda way=way: there / _together(CLIENTS, partial(way, at, batches)) for way in (_batches, _library)],  # type: ignore[misc]
        ROUNDS,
    )
    report(f"submits by {BATCH}, {CLIENTS} clients, beside the library", at.name, ours, ratio=ours.over(library))


def _together(clients: int, work: Callable[[], None]) -> float:
    """Seconds until all clients have done their work."""
    threads = [threading.Thread(target=work) for _ in range(clients)]

    def all_of_them() -> None:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    return seconds(all_of_them)


def _post(line: http.client.HTTPConnection, path: str, body: object, headers: dict[str, str]) -> None:
    line.request("POST", path, json.dumps(body).encode(), {"Content-Type": "application/json", **headers})
    answer = line.getresponse()
    content = answer.read()
    assert answer.status in (200, 201), content[:300]


def _singles(at: Served, count: int) -> None:
    token = {"Authorization": f"Bearer {at.new_token()}"}
    line = http.client.HTTPConnection(urlsplit(at.url).netloc)
    for _ in range(count):
        _post(line, "/v1/tasks", TASK, {**token, "Idempotency-Key": new_id()})
    line.close()


def _batches(at: Served, count: int) -> None:
    line = http.client.HTTPConnection(urlsplit(at.url).netloc)
    for _ in range(count):
        items = [{**TASK, "idempotency_key": new_id()} for _ in range(BATCH)]
        _post(line, "/v1/tasks:batch", {"items": items}, {"Authorization": f"Bearer {at.token}"})
    line.close()


def _library(at: Served, count: int) -> None:
    for _ in range(count):
        messages = [Message(id=new_id(), queue="q", handler="bench", body=BODY, key=new_id()) for _ in range(BATCH)]
        at.store().publish(Publish(messages=messages))
