"""Count the round trips of each feature's call. ``tests/stores/test_round_trips.py`` has the budgets of other calls.

Background work can only add round trips, so a count is the lowest of several calls. A page is not cached.

    python -m bench.instructions.round_trips [redis] [postgresql] [mariadb]

The command fails if a count exceeds its budget.
"""

import base64
import itertools
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib import import_module
from typing import Annotated, Any
from unittest.mock import patch

import django
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from bench.support.stores import new_url, read_words
from taskmq import App, Debounce, Encrypted, Limit, current
from taskmq._stores.base import WorkerInfo
from taskmq._stores.sql.postgresql import commit_watcher, listener
from taskmq.web import Access, Dashboard, snapshot
from taskmq.web.history import History
from taskmq.web.http import Request
from tests.support.counting_proxy import CountingProxy

STORES = ("redis", "postgresql", "mariadb")
BUDGETS: dict[str, tuple[int | None, ...]] = {
    "encrypted argument": (1, 1, 1),
    "debounce": (1, 6, 8),
    "start of a chain": (2, 2, 4),
    "start of a fan-out": (2, 2, 4),
    "cancel": (2, 6, 6),
    "send": (4, 5, 5),
    "state": (2, 1, 1),
    "new schedule": (3, 3, 3),
    "page /queues/q": (32, 34, 34),
    "page /partitions": (94, 208, 232),
    "page /limits": (11, 20, 20),
    "page /tasks": (25, 21, 21),
    "page of a task": (37, 57, 59),
    "tasks of a customer": (15, 6, 6),
    "info of a customer": (13, 12, 12),
    "why": (13, 31, 33),
    "checkpoint": (1, 1, 1),
    "result of a finished task": (1, 1, 1),
    "enqueue in a Session": (None, 2, None),
    "enqueue in Django": (None, 1, None),
    "delay in Celery": (None, 1, None),
}
"""The most round trips of a call on each of ``STORES``, or None where it does not apply."""
CALLS, TASKS, CUSTOMERS, HOUR = 5, 120, 12, 3_600_000_000

Counts = Iterator[tuple[str, int]]
_numbers = itertools.count()


def lowest(proxy: CountingProxy, call: Callable[[], object]) -> int:
    """Return the fewest round trips of several calls. The first call is omitted, because it can have less to do."""
    call()
    return min(proxy.count(call) for _ in range(CALLS))


def count_in_caller(app: App, proxy: CountingProxy) -> Counts:
    """Count the calls that create, change and read tasks."""

    @app.task(name="encrypted")
    def encrypted(text: Annotated[str, Encrypted]) -> None: ...

    task = app.ref("h")
    cancelled_tasks, recipient = [task.enqueue() for _ in range(CALLS + 1)], task.enqueue()
    calls: dict[str, Callable[[], object]] = {
        "encrypted argument": partial(encrypted.enqueue, "secret"),
        "debounce": task.using(debounce=Debounce("report", wait="1h")).enqueue,
        "start of a chain": lambda: app.start(task.step(task.step(task.step()))),
        "start of a fan-out": lambda: app.start(task.step([task.step() for _ in range(50)])),
        "cancel": lambda: cancelled_tasks.pop().cancel(),
        "send": lambda: recipient.send(f"message-{next(_numbers)}"),
        "state": recipient.state,
        "new schedule": lambda: app.schedule(f"report-{next(_numbers)}", task.message(), every="1d"),
    }
    yield from ((name, lowest(proxy, call)) for name, call in calls.items())
    if proxy.url.startswith("postgresql"):
        engine = create_engine(proxy.url.replace("postgresql:", "postgresql+psycopg:"))
        # The watcher polls in the background while the transaction is open.
        with Session(engine) as session, patch.object(commit_watcher.CommitWatcher, "watch"):
            yield "enqueue in a Session", lowest(proxy, task.using(connection=session).enqueue)
        engine.dispose()


def count_in_operation(app: App, proxy: CountingProxy) -> Counts:
    """Count the pages and listings, among the tasks of several customers."""

    def get_page(path: str) -> None:
        dashboard = Dashboard(app, access=lambda request: Access("kim"))
        # Turn off the dashboard's sampling. With stored samples, the count would depend on the time: a chart makes
        # one more read once the interval of the newest sample has ended.
        with closing(dashboard), patch.object(History, "start"):
            assert dashboard.answer(Request(method="GET", path=path, query={})).status == 200, path

    def task_of(customer: str) -> Any:
        return app.ref("h", queue="q").using(partition=customer, ordered_by=customer, limit=Limit(customer, 2))

    *_, handle = app.enqueue_many(task_of(f"c{number % CUSTOMERS}").message() for number in range(TASKS))
    calls: dict[str, Callable[[], object]] = {
        **{f"page {path}": partial(get_page, path) for path in ("/queues/q", "/partitions", "/limits", "/tasks")},
        "page of a task": partial(get_page, f"/tasks/{handle.id}"),
        "tasks of a customer": lambda: list(app.tasks(partition="c1")),
        "info of a customer": app.customer("c1").info,
        "why": partial(app.why, handle.id),
    }
    yield from ((name, lowest(proxy, call)) for name, call in calls.items())


def count_in_handler(app: App, proxy: CountingProxy) -> Counts:
    """Count the calls of a running handler. The worker's own calls coincide with only a few of them."""

    @app.task(name="long", queue="long")
    def long_task() -> int:
        checkpoints = (partial(current().checkpoint, f"step-{number}", int, 1) for number in range(10 * CALLS))
        return min(map(proxy.count, checkpoints))

    handle = long_task.enqueue()
    with app.worker(queues=["long"], concurrency=1) as worker:
        worker.drain()
    yield "checkpoint", handle.result()
    yield "result of a finished task", lowest(proxy, lambda: app.handle(handle.id).result())


def count_in_frameworks(app: App, proxy: CountingProxy) -> Counts:
    """Count an enqueue through Django's backend and through the Celery bridge. A process can do this only once."""
    os.environ.update(TASKMQ_URL=proxy.url, DJANGO_SETTINGS_MODULE="bench.features.programs.django_site.settings")
    os.environ["BENCH_SETTINGS"] = json.dumps({"size": 0, "is_peer": False})
    django.setup()
    django_task = import_module("bench.features.programs.django_site.tasks").plain
    celery_task = import_module("bench.features.programs.with_celery").plain
    yield "enqueue in Django", lowest(proxy, partial(django_task.enqueue, 1, {}))
    yield "delay in Celery", lowest(proxy, partial(celery_task.delay, 1, {}))


def count_round_trips(store: str) -> Counts:
    """Count every call. Each group has an empty store with a registered worker, as in production."""
    worker = WorkerInfo(id="w", host="h", pid=1, queues=[], pool="solo", concurrency=1, version="", started_at=0)
    keys = [base64.urlsafe_b64encode(bytes(32)).decode()]
    groups = [count_in_caller, count_in_operation, count_in_handler]
    for count_calls in [*groups, count_in_frameworks] if store == "postgresql" else groups:
        with closing(CountingProxy(new_url(store))) as proxy, App(proxy.url, encryption_keys=keys) as app:
            app.store.heartbeat(worker, HOUR)
            yield from count_calls(app, proxy)


def exceeded_budgets(store: str) -> dict[str, int]:
    """Print the counts of a store, and return those above their budgets."""
    counts, budgets = dict(count_round_trips(store)), {name: row[STORES.index(store)] for name, row in BUDGETS.items()}
    for name, count in counts.items():
        print(f"{store:<12} {name:<28} {count:>4}  budget {budgets.get(name)}")
    return {name: count for name, count in counts.items() if count > (budgets.get(name) or 0)}


if __name__ == "__main__":
    listener.NOTIFY_INTERVAL = 0.0  # so that each call sends its own notification, as a lone call does
    snapshot.SHARE = 10**6  # so that no cached value expires during a request
    results = [exceeded_budgets(name) for name in read_words(sys.argv[1:], 0, STORES)[0]]
    sys.exit("a count exceeds its budget" if any(results) else None)
