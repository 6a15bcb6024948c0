"""The application, and the routes by which a large customer's tasks arrive or leave.

A route prepares a store without workers, and returns the function that causes the flood.
"""

import random
import sqlite3
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import parse_qs, urlsplit

from bench.support.common import claim, seconds
from taskmq import App, Handle
from taskmq._model.message import Message
from taskmq._stores.base import ENQUEUE_BATCH, Settle, Settlement
from taskmq.outcome import Dead

TASKS_PER_ORDER = 3
DOCUMENT_BYTES = 200_000
STEPS_PER_DOCUMENT = 2
START_TIME = 5.0
"""The seconds that are allowed for the start of the workers."""

Flood = Callable[[], object]


class Shop:
    """The application in one process. All processes append their events to one log."""

    def __init__(self, url: str, log: str, size: int) -> None:
        self.url, self.size = url, size
        self.app = App(url)
        self._log = log

        @self.app.task(name="work")
        def work(kind: str, number: int, document: str = "") -> None:
            self.record(kind, number)
            time.sleep(random.uniform(0.05, 0.15))

        @self.app.task(name="fan_out", partition="large")
        def fan_out() -> list[None]:
            return self.steps()

        @self.app.task(name="document", partition="large", ordered_by=lambda number: f"large/document{number}")
        def document(number: int) -> list[None]:
            return [
                work.using(queue="provider").step("part", number * STEPS_PER_DOCUMENT + part)
                for part in range(STEPS_PER_DOCUMENT)
            ]

        self.work, self.fan_out, self.document = work, fan_out, document

    def record(self, kind: str, number: int = 0) -> None:
        """Append an event to the log."""
        with open(self._log, "a") as log:
            log.write(f"{kind} {number} {time.time()}\n")

    def task(self, customer: str, order: object, **options: Any) -> Any:
        """Return the handler with the options for an order of a customer."""
        return self.work.using(partition=customer, ordered_by=f"{customer}/{order}", **options)

    def messages(self, count: int | None = None, **options: Any) -> list[Message]:
        """Return the large customer's tasks, or the first ``count`` of them."""
        numbers = range(count or self.size)
        return [self.task("large", n // TASKS_PER_ORDER, **options).message("large", n) for n in numbers]

    def steps(self) -> list[None]:
        """Return the large customer's tasks as steps."""
        return [self.task("large", n // TASKS_PER_ORDER).step("large", n) for n in range(self.size)]


def prepare_backlog(shop: Shop) -> Flood:
    """Store the tasks in advance. The other routes are compared with this one."""
    shop.app.enqueue_many(shop.messages())
    return lambda: None


def prepare_bulk(shop: Shop) -> Flood:
    """Enqueue with ``enqueue_many``."""
    return partial(shop.app.enqueue_many, shop.messages())


def prepare_transaction(shop: Shop) -> Flood:
    """Enqueue in one transaction of the caller."""
    messages, connection = shop.messages(), _connect(shop.url)

    def enqueue() -> None:
        if isinstance(connection, sqlite3.Connection):
            connection.execute("BEGIN IMMEDIATE")
        shop.app.enqueue_many(messages, connection=connection)
        connection.commit()

    return enqueue


def prepare_fan_out(shop: Shop) -> Flood:
    """Let a handler return the tasks as steps."""

    def fan_out() -> None:
        handle = shop.fan_out.enqueue()
        while handle.state() != "WAITING":
            time.sleep(0.1)

    return fan_out


def prepare_large_arguments(shop: Shop) -> Flood:
    """Enqueue a fiftieth of the tasks with large arguments, and then the others."""
    count, document = min(shop.size // 50, ENQUEUE_BATCH), random.randbytes(DOCUMENT_BYTES // 2).hex()
    documents = [shop.task("large", n // TASKS_PER_ORDER).message("large", n, document) for n in range(count)]
    other_messages = shop.messages()[count:]
    return lambda: (shop.app.enqueue_many(documents), shop.app.enqueue_many(other_messages))


def prepare_due(shop: Shop) -> Flood:
    """Let the tasks become due at one moment."""
    return partial(_wait_until, _enqueue_with_time(shop, "run_after")[0])


def prepare_expiry(shop: Shop) -> Flood:
    """Let the waiting tasks expire at one moment."""
    expires_at, last_task = _enqueue_with_time(shop, "expires")

    def wait_for_expiry() -> None:
        _wait_until(expires_at)
        while not last_task.state().terminal:
            time.sleep(0.1)

    return wait_for_expiry


def _enqueue_with_time(shop: Shop, option: str) -> tuple[float, Handle[None]]:
    """Store the tasks with one time as this option, and return it with the last task."""
    # A sample shows how long it will take to store them.
    sample_time = seconds(lambda: shop.app.enqueue_many(shop.messages(shop.size // 10, delay="1d", queue="sample")))
    begins_at = time.time() + 15 * sample_time + START_TIME
    return begins_at, shop.app.enqueue_many(shop.messages(None, **{option: datetime.fromtimestamp(begins_at, UTC)}))[-1]


def _wait_until(begins_at: float) -> None:
    if begins_at < time.time():
        raise RuntimeError("the flood began before the workers had started; run the benchmark again")
    time.sleep(begins_at - time.time())


def prepare_retry(shop: Shop) -> Flood:
    """Retry the tasks after all of them have failed."""
    shop.app.enqueue_many(shop.messages())
    while deliveries := claim(shop.app.store, 500, "default"):
        shop.app.store.settle(Settle(items=[Settlement(delivery, Dead(reason="outage")) for delivery in deliveries]))
    return shop.app.tasks(state="failed").retry_all


def prepare_cancel(shop: Shop) -> Flood:
    """Cancel a workflow that has the tasks as its steps."""
    return shop.app.start(shop.steps()).cancel


def prepare_nested_cancel(shop: Shop) -> Flood:
    """Cancel an import whose documents have returned steps, which wait in a queue without workers."""
    document_count = shop.size // (1 + STEPS_PER_DOCUMENT)
    handle = start_import(shop, document_count)
    store_steps_of_documents(shop, document_count)
    return handle.cancel


def start_import(shop: Shop, document_count: int) -> Handle[Any]:
    """Start a workflow with a step for each document."""
    return shop.app.start([shop.document.step(number) for number in range(document_count)])


def store_steps_of_documents(shop: Shop, document_count: int) -> None:
    """Run the documents of an import until all of them have returned their steps."""
    with shop.app.worker(queues=["default"], concurrency=8):
        while sum(queue.ready for queue in shop.app.store.stats(["provider"])) < document_count * STEPS_PER_DOCUMENT:
            time.sleep(1)


def prepare_purge(shop: Shop) -> Flood:
    """Purge the customer's partition."""
    shop.app.enqueue_many(shop.messages())
    return shop.app.partition("default", "large").purge


def prepare_erase(shop: Shop) -> Flood:
    """Delete the records of the customer's cancelled tasks."""
    prepare_purge(shop)()
    return shop.app.tasks(state="cancelled").purge_all


ROUTES: dict[str, Callable[[Shop], Flood]] = {
    "backlog": prepare_backlog,
    "bulk": prepare_bulk,
    "large-arguments": prepare_large_arguments,
    "transaction": prepare_transaction,
    "fan-out": prepare_fan_out,
    "due": prepare_due,
    "expiry": prepare_expiry,
    "retry": prepare_retry,
    "cancel": prepare_cancel,
    "nested-cancel": prepare_nested_cancel,
    "purge": prepare_purge,
    "erase": prepare_erase,
}
REMOVALS = ("cancel", "nested-cancel", "purge", "erase")


def _connect(url: str) -> Any:
    if url.startswith("sqlite"):
        return sqlite3.connect(url.removeprefix("sqlite:///"), timeout=60)
    if url.startswith("postgres"):
        import psycopg

        return psycopg.connect(url)
    import pymysql

    parts = urlsplit(url)
    return pymysql.connect(unix_socket=parse_qs(parts.query)["unix_socket"][0], user="root", database=parts.path[1:])
