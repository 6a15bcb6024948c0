"""Measure many applications that each have an occasional task, relative to a few applications."""

import http.client
import itertools
import json
import statistics
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

from bench.server.served import QUEUE, Served
from bench.support.common import Median, alternate, duration, memory, report, seconds
from bench.support.worker_processes import own_memory
from taskmq._model.ids import new_id

FEW, TASKS, ROUNDS = 10, 100, 3
TASK = {"queue": QUEUE, "handler": "bench"}
CLAIM = {"worker_id": "w", "capabilities": [{"handler": "bench"}], "queues": [QUEUE], "wait_ms": 1000}


def many_applications(at: Served, count: int) -> None:
    """Measure a task that is submitted, claimed, started and finished over HTTP, for each application in turn.

    Each application has made requests before, and has one waiting task.
    """
    tokens = at.new_tokens(f"many{i}" for i in range(count))
    few, many = itertools.cycle(tokens[:FEW]), itertools.cycle(tokens)
    line = http.client.HTTPConnection(urlsplit(at.url).netloc)
    before = own_memory(at.process.pid)
    for token in tokens:
        _ask(line, token, "/v1/tasks", TASK)
    grown = (own_memory(at.process.pid) - before) / count
    ten, all_of_them = alternate([lambda: _tasks(line, few), lambda: _tasks(line, many)], ROUNDS)
    line.close()
    label = f"submitting and running a task over HTTP with {count:,} applications, relative to {FEW}"
    report(label, at.name, all_of_them, duration, all_of_them.over(ten))
    report("server memory per application that has submitted a task", at.name, Median([grown]), memory)


def _tasks(line: http.client.HTTPConnection, tokens: Iterator[str]) -> float:
    """Return the median seconds of a task."""
    return statistics.median(seconds(lambda: _task(line, next(tokens))) for _ in range(TASKS))


def _task(line: http.client.HTTPConnection, token: str) -> None:
    _ask(line, token, "/v1/tasks", TASK)
    claimed = _ask(line, token, "/v1/worker/claim", CLAIM)
    (task,) = claimed["tasks"]
    lease = {"session_id": claimed["session_id"], "task_id": task["task_id"], "epoch": task["epoch"]}
    _ask(line, token, "/v1/worker/start", lease)
    _ask(line, token, "/v1/worker/finish", {**lease, "outcome": "success"})


def _ask(line: http.client.HTTPConnection, token: str, path: str, body: dict[str, Any]) -> dict[str, Any]:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}", "Idempotency-Key": new_id()}
    line.request("POST", path, json.dumps(body).encode(), headers)
    response = line.getresponse()
    content = response.read()
    assert response.status in (200, 201), content[:300]
    data: dict[str, Any] = json.loads(content)["data"]
    return data
