"""Measure the dashboard with many partitions and a large workflow: each page's first load, and its longest store call.

A call's time includes decoding in the client. Redis serves one command at a time, so there the longest command, by the
server's own SLOWLOG, is how long other clients are blocked. The SQL stores' reads block no writer.

python -m bench.dashboard_customers [STORE…] [PARTITIONS]
"""

from __future__ import annotations

from functools import partial
from typing import Any

from bench.common import Median, duration, report, seconds
from bench.dashboard import Timed
from bench.stores import NAMES, each_store, new_url, redis_of, settle_down
from taskmq import App, Limit
from taskmq._workflows.runtime import ROOT
from taskmq.outcome import Ack
from taskmq.transport.base import PUBLISH_BATCH, Reserve, Settle, Settlement, WorkerInfo
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request

STEPS = 10_000
ROUNDS = 3
HOUR = 3_600_000_000


def fill(app: App, partitions: int) -> str:
    """Enqueue a task for each partition, finish some, and start a workflow. Return the workflow's id."""
    worker = WorkerInfo(
        id="w", host="h", pid=1, queues=["*"], pool="threads", concurrency=1, version="1", started_at=0, handlers=[ROOT]
    )
    app.store.heartbeat(worker, HOUR)
    work = app.ref("work")
    for start in range(0, partitions, PUBLISH_BATCH):
        numbers = range(start, min(partitions, start + PUBLISH_BATCH))
        app.enqueue_many(
            work.using(partition=f"customer-{number}", limit=Limit(f"key-{number}", 1)).message() for number in numbers
        )
    for _ in range(12):
        deliveries = app.store.reserve(
            Reserve(queues=["default"], limit=100, worker="w", lease=HOUR, runs=False)
        ).deliveries
        app.store.settle(Settle(items=[Settlement(delivery, Ack(), 1) for delivery in deliveries[10:]]))
    return app.start(work.step([work.step(number) for number in range(STEPS - 1)])).id


def measure(store: str, partitions: int) -> None:
    """Fill the store, and request each page from a dashboard that has shown only the Workers page."""
    with App(new_url(store), defaults="1.3") as app:
        workflow = fill(app, partitions)
        settle_down(store)
        timed: Any = Timed(app.store)
        app._store = timed
        pages: dict[str, tuple[str, dict[str, str]]] = {
            "overview": ("/", {}),
            "partitions": ("/partitions", {}),
            "search for a partition": ("/partitions", {"q": "customer-4242"}),
            "all partitions by name": ("/partitions", {"by": "name"}),
            "one partition": ("/partitions", {"code": "customer-4242"}),
            "limits": ("/limits", {}),
            "workflows": ("/workflows", {}),
            "one workflow": (f"/workflows/{workflow}", {}),
        }
        for row, (path, query) in pages.items():
            times, longest_calls, longest_commands = [], [], []
            for _ in range(ROUNDS):
                dashboard = Dashboard(app, access=lambda request: Access("bench", act=True))
                _request(dashboard, "/workers", {})
                timed.longest = 0.0
                _take_longest_command(store)
                times.append(seconds(partial(_request, dashboard, path, query)))
                longest_calls.append(timed.longest)
                longest_commands.append(_take_longest_command(store))
                dashboard.close()
            report(row, NAMES[store], Median(times), duration)
            report(f"{row}: longest call", NAMES[store], Median(longest_calls), duration)
            if store == "redis":
                report(f"{row}: longest command", NAMES[store], Median(longest_commands), duration)


def _take_longest_command(store: str) -> float:
    """Return the seconds of Redis's longest command since the last call, or 0 if none took 0.1 ms."""
    if store != "redis":
        return 0.0
    command = redis_of().raw.command
    entries = command("SLOWLOG", "GET", 10_000)
    command("CONFIG", "SET", "slowlog-log-slower-than", 100, "slowlog-max-len", 10_000)
    command("SLOWLOG", "RESET")
    return float(max((microseconds for _, _, microseconds, *_ in entries), default=0)) / 1e6


def _request(dashboard: Dashboard, path: str, query: dict[str, str]) -> None:
    response = dashboard.answer(Request(method="GET", path=path, query=query))
    assert response.status == 200, response.body


if __name__ == "__main__":
    each_store(measure, 100_000)
