"""Measure how long the largest legal requests block a server's event loop.

python -m bench.server.event_loop [WORD]

``loop`` is the longest iteration of the loop, in CPU time of its thread. ``stall`` is the most CPU time that the whole
process used between two iterations while a timer was due, so it includes threads that held the GIL. ``total`` is the
CPU time of the loop's thread for the whole request. The server runs in this process, on SQLite.
"""

import asyncio
import base64
import gc
import http.client
import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from taskmq._model.ids import new_id
from taskmq._server.permissions import SCOPES, Grant
from tests.unit.server.kit import LOOPBACK, Running, Socket, running

PAYLOAD_BYTES = 262_000
PAYLOADS: dict[str, Any] = {
    "integers": [0] * (PAYLOAD_BYTES // 2),
    "floats": [0.5] * (PAYLOAD_BYTES // 4),
    "strings": ["ab"] * (PAYLOAD_BYTES // 5),
    "arrays": [["a" * 12]] * (PAYLOAD_BYTES // 17),  # 31 of these have almost as many arrays as a body may
}
PER_BATCH = 31
Case = tuple[str, Callable[[], object]]


class Meter:
    """Records the longest iteration of an event loop."""

    def __init__(self, loop: Any) -> None:
        self.longest = self.stall = self.total = 0.0
        self._last = time.process_time()
        run_once = loop._run_once

        def timed() -> None:
            began = time.thread_time()
            run_once()
            spent, now = time.thread_time() - began, time.process_time()
            self.longest, self.total = max(self.longest, spent), self.total + spent
            self.stall, self._last = max(self.stall, now - self._last), now

        def tick() -> None:
            loop.call_later(0.005, tick)

        loop._run_once = timed
        loop.call_soon_threadsafe(tick)

    def reset(self) -> None:
        """Start a new measurement."""
        self.longest = self.stall = self.total = 0.0
        self._last = time.process_time()


def compact(value: Any) -> bytes:
    """Encode JSON without spaces."""
    return json.dumps(value, separators=(",", ":")).encode()


class Caller:
    """Prepares requests, so that encoding them is not measured."""

    def __init__(self, server: Running) -> None:
        self.server = server

    def request(self, method: str, path: str, body: Any = None) -> Callable[[], bytes]:
        """Return a function that sends the request and requires a success."""
        content = None if body is None else compact(body)
        headers = {"Authorization": f"Bearer {self.server.token}", "Content-Type": "application/json"}

        def send() -> bytes:
            connection = http.client.HTTPConnection(LOOPBACK, self.server.port, timeout=120)
            connection.request(method, path, content, {**headers, "Idempotency-Key": new_id()})
            response = connection.getresponse()
            chunks = list(iter(lambda: response.read(65_536), b""))
            connection.close()
            assert response.status < 300, (path, chunks[0][:300])
            return b"".join(chunks) if len(chunks) < 20 else chunks[0]

        return send

    def post(self, path: str, body: Any) -> Any:
        """Send a request and return the data of a small response."""
        return json.loads(self.request("POST", path, body)())["data"]

    def queue(self) -> str:
        """Create a queue."""
        return str(self.post("/v1/queues", {"name": f"q{new_id()}", "lease_ms": 3_600_000})["name"])

    def batch(self, queue: str, payload: Any, count: int) -> Callable[[], bytes]:
        """Prepare a batch."""
        items = [
            {"queue": queue, "handler": "h", "payload": payload, "idempotency_key": new_id()} for _ in range(count)
        ]
        return self.request("POST", "/v1/tasks:batch", {"items": items})

    def filled(self, payload: Any, count: int) -> str:
        """Create a queue with this many tasks."""
        queue = self.queue()
        for start in range(0, count, 25 if payload else 1000):
            self.batch(queue, payload, min(count - start, 25 if payload else 1000))()
        return queue


def _encoded(value: Any) -> str:
    return base64.b64encode(compact(value)).decode()


def _producers(caller: Caller) -> Iterator[Case]:
    queue = caller.queue()
    task = {"queue": queue, "handler": "h"}
    for kind, payload in PAYLOADS.items():
        yield f"task, 256 KiB of {kind}", caller.request("POST", "/v1/tasks", {**task, "payload": payload})
        yield f"batch, 8 MiB of {kind}", caller.batch(queue, payload, PER_BATCH)
    yield "batch, 1,000 tasks of 8 KB", caller.batch(queue, "x" * 8000, 1000)
    names = [f"s{number}" for number in range(1000)]
    dense = [
        {"name": name, "task": task, "after": {"ended": names[max(0, at - 50) : at]}} for at, name in enumerate(names)
    ]
    yield (
        "workflow, 1,000 steps, 48,725 dependencies",
        caller.request("POST", "/v1/workflows", {"steps": dense, "value": "s0"}),
    )
    large = [{"name": name, "task": {**task, "payload": PAYLOADS["arrays"]}} for name in names[:PER_BATCH]]
    yield "workflow, 8 MiB", caller.request("POST", "/v1/workflows", {"steps": large, "value": "s0"})
    for count, payload in ((1000, "x" * 5900), (23, PAYLOADS["integers"])):
        messages = [{**task, "id": new_id(), "body": _encoded({"args": [payload]})} for _ in range(count)]
        yield (
            f"store/publish, {count:,} tasks, 8 MiB",
            caller.request("POST", "/v1/store/publish", {"messages": messages}),
        )
    definition = {
        "task": {**task, "payload": PAYLOADS["integers"]},
        "trigger": {"type": "cron", "expression": "0 0 29 2 *"},
    }
    yield "schedule, 256 KiB", caller.request("POST", "/v1/schedules", {"name": "first", "definition": definition})
    yield (
        "schedule preview, 100 leap days",
        caller.request("POST", "/v1/schedules:preview", {"trigger": definition["trigger"], "count": 100}),
    )
    for name in names[:20]:
        caller.request("POST", "/v1/schedules", {"name": name, "definition": definition})()
    yield "list of large schedules", caller.request("GET", "/v1/schedules?limit=1000")
    queue_id = caller.server.http.get("/v1/queues", params={"name": queue}).json()["data"]["items"][0]["queue_id"]
    scopes = [{"scope": "tasks:read", "queues": [queue_id] * 1000}] * 29
    yield "token, 1 MiB of scopes", caller.request("POST", "/v1/tokens", {"name": "t", "scopes": scopes})


def _readers(caller: Caller) -> Iterator[Case]:
    small, large = caller.filled(None, 1000), caller.filled(PAYLOADS["integers"], 100)
    yield "list of 1,000 tasks", caller.request("GET", f"/v1/tasks?queue={small}&limit=1000")
    yield "store/find, 100 tasks of 256 KiB", caller.request("POST", "/v1/store/find", {"find": {"queue": large}})
    ids = [
        task["task_id"]
        for task in caller.server.http.get(f"/v1/tasks?queue={small}&limit=1000").json()["data"]["items"]
    ]
    yield "store/cancel, 1,000 tasks", caller.request("POST", "/v1/store/cancel", {"ids": ids})
    names = [f"{number:080}" for number in range(10_000)]
    yield "store/stats, 10,000 names", caller.request("POST", "/v1/store/stats", {"names": names})
    row = {"id": "w", "host": "h", "pid": 1, "pool": "solo", "concurrency": 1, "version": "1", "started_at": 1}
    heartbeat = {"worker": {**row, "queues": names}, "ttl": 1}
    yield "store/heartbeat, 10,000 queues", caller.request("POST", "/v1/store/heartbeat", heartbeat)


def _workers(caller: Caller) -> Iterator[Case]:
    claim_body = {"worker_id": "w", "capabilities": [{"handler": "h"}], "n": 100, "wait_ms": 0}
    claim = {"limit": 100, "worker": "w", "lease": 10**9}
    payload = PAYLOADS["integers"]
    yield (
        "worker/claim, 100 tasks of 256 KiB",
        caller.request("POST", "/v1/worker/claim", {**claim_body, "queues": [caller.filled(payload, 100)]}),
    )
    patterns = [f"{number:02}" + "*a" * 63 for number in range(64)]
    yield (
        "worker/claim, 64 long patterns",
        caller.request("POST", "/v1/worker/claim", {**claim_body, "queues": patterns}),
    )
    yield (
        "store/exchange, claim 100 tasks of 256 KiB",
        caller.request("POST", "/v1/store/exchange", {"claim": {**claim, "queues": [caller.filled(payload, 100)]}}),
    )
    claim["queues"] = [caller.filled(None, 1000)]
    tokens = [
        delivery["token"]
        for _ in range(10)
        for delivery in caller.post("/v1/store/exchange", {"claim": claim})["reserved"]["deliveries"]
    ]
    yield (
        "store/extend, 1,000 deliveries",
        caller.request("POST", "/v1/store/extend", {"items": [{"token": token, "started": True} for token in tokens]}),
    )
    ack = {"type": "ack", "result": _encoded([0] * 3000)}
    yield (
        "store/exchange, 1,000 results, 8 MiB",
        caller.request("POST", "/v1/store/exchange", {"ended": [{"token": token, "outcome": ack} for token in tokens]}),
    )
    large, small = caller.filled(payload, 100), caller.filled(None, 900)
    with Socket(caller.server) as socket:
        socket.hello(capacity=1000)

        def socket_request(**message: Any) -> Callable[[], object]:
            socket.ref += 1
            text = compact({"ref": socket.ref, **message}).decode()

            def send() -> None:
                socket.link.send(text)
                while '"more":true' in (reply := str(socket.link.recv(60))[:200]):
                    pass
                assert '"error"' not in reply, reply

            return send

        yield "socket claim, 100 tasks of 256 KiB", socket_request(type="claim", queues=[large], n=100)
        items = [{"task_id": task["task_id"], "epoch": 1} for _ in range(9) for task in socket.claim(100, small)]
        yield "socket renew, 900 deliveries", socket_request(type="renew", items=items)
        yield "socket start, 100 tasks", socket_request(type="start", items=items[:100])
        results = [{**item, "outcome": "success", "result": PAYLOADS["floats"][:64_000]} for item in items[:4]]
        yield "socket finish, 1 MiB of floats", socket_request(type="finish", items=results)
        yield "socket release, 800 deliveries", socket_request(type="release", items=items[100:])


def main(word: str = "") -> None:
    """Print one line for each kind of request whose name contains ``word``."""
    limits = {"request_rate": 1e6, "request_burst": 10**6, "reserve_ms": 60_000, "store_timeout": 120.0}
    with tempfile.TemporaryDirectory() as folder, running(Path(folder), heartbeat_timeout=600.0, **limits) as server:
        caller = Caller(server.seen_by(*server.grant(*map(Grant, SCOPES))))
        assert isinstance(server.loop, asyncio.AbstractEventLoop)
        meter = Meter(server.loop)
        print(f"{'request':<48}{'loop':>8}{'stall':>8}{'total':>8}  (ms)")
        for cases in (_producers, _readers, _workers):
            for name, send in cases(caller):
                if word in name:
                    gc.collect()
                    gc.freeze()  # as a server does when it starts
                    meter.reset()
                    send()
                    time.sleep(0.05)
                    figures = (meter.longest, meter.stall, meter.total)
                    print(f"{name:<48}" + "".join(f"{seconds * 1000:8.0f}" for seconds in figures), flush=True)
        caller.server.http.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
