"""Measure a customer's page, the overview, and the cancellation of a customer's tasks.

2,000 customers share TASKS tasks in 20 queues, and each uses two queues. One customer has a fifth of the tasks, in all
queues. A tenth of the other tasks are delayed. The pages are measured again with four times as many tasks.

The CPU time is that of the dashboard's process, so it includes SQLite but no database server. An *uncached* page reads
everything again, as it does after an action.

python -m bench.customers.support_pages [STORE…] [TASKS]
"""

import time
from collections.abc import Iterator
from threading import Event, Thread

from bench.support.common import Median, duration, report
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App
from taskmq._model.message import Message
from taskmq._operate.actions.bulk import BATCH_SIZE
from taskmq._operate.actions.waiting_tasks import WaitingTasks
from taskmq._stores.base import Claim, Settle, Settlement, WorkerInfo
from taskmq._utils.paging import pages_of
from taskmq.outcome import Ack
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request

CUSTOMERS, QUEUES, ROUNDS = 2000, 20, 5
PAGES = {
    "the overview": ("/", {}),
    "a large customer": ("/partitions", {"code": "large"}),
    "a small customer": ("/partitions", {"code": "customer-7"}),
}


def _messages(app: App, count: int) -> Iterator[Message]:
    for number in range(count * 4 // 5):
        turn, customer = divmod(number, CUSTOMERS)
        options = {"queue": f"queue-{(customer + turn % 2) % QUEUES}", "partition": f"customer-{customer}"}
        yield app.ref("send").using(**options, delay=86_400 if turn % 10 == 9 else 0).message()  # type: ignore[arg-type]
    for number in range(count // 5):
        yield app.ref("send", queue=f"queue-{number % QUEUES}", partition="large").message()


def _enqueue(app: App, messages: list[Message]) -> None:
    for page in pages_of(sorted(messages, key=lambda message: message.queue), 1000):
        app.enqueue_many(page)


def _measure_pages(app: App, store: str, tasks: int) -> None:
    for name, (path, query) in PAGES.items():
        uncached, cached = list[float](), list[float]()
        for _ in range(ROUNDS + 1):  # the first round compiles the templates
            dashboard = Dashboard(app, access=lambda request: Access("bench", act=True))
            for times in (uncached, cached):
                began = time.process_time()
                response = dashboard.answer(Request(method="GET", path=path, query=query))
                times.append(time.process_time() - began)
                assert response.status == 200, response.body
            dashboard.close()
        report(f"{name}, {tasks:,} tasks, uncached", NAMES[store], Median(uncached[1:]), duration)
        report(f"{name}, {tasks:,} tasks, cached", NAMES[store], Median(cached[1:]), duration)


def _measure_cancellation(app: App, store: str, name: str, queue: str) -> None:
    """Cancel a customer's tasks in the command's batches, while another customer's tasks are enqueued and run."""
    delays, is_done = [], Event()

    def run_other_tasks() -> None:
        with App(app.config.url) as other_app:
            other_app.store.now()  # connects
            while not is_done.wait(0.02):
                began = time.perf_counter()
                other_app.ref("send", queue=queue, partition="other", priority=9).enqueue()
                deliveries = other_app.store.claim(Claim(queues=[queue], limit=1, worker="w")).deliveries
                other_app.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))
                delays.append(time.perf_counter() - began)

    thread = Thread(target=run_other_tasks)
    thread.start()
    tasks, cursor, cancelled, batch_times = WaitingTasks(None, name, app.store.now()), None, 0, list[float]()
    while not batch_times or cursor is not None:
        began = time.perf_counter()
        tally, cursor = tasks.cancel(app.store, cursor, BATCH_SIZE)
        batch_times.append(time.perf_counter() - began)
        cancelled += tally.done
    is_done.set()
    thread.join()
    row = f"cancelling {cancelled:,} tasks of {name}"
    report(row, NAMES[store], Median([sum(batch_times)]), duration)
    report(f"{row}: longest batch", NAMES[store], Median([max(batch_times)]), duration)
    report(f"{row}: longest delay of another customer", NAMES[store], Median([max(delays)]), duration)


def measure(store: str, tasks: int) -> None:
    """Fill the store, and measure the pages and the cancellations."""
    with App(new_url(store)) as app:
        worker = WorkerInfo(
            id="w", host="h", pid=1, queues=["*"], pool="threads", concurrency=8, version="", started_at=0
        )
        app.store.heartbeat(worker, 3_600_000_000)
        _enqueue(app, list(_messages(app, tasks)))
        settle_down(store)
        _measure_pages(app, store, tasks)
        _measure_cancellation(app, store, "large", "queue-0")
        send = app.ref("send", queue="queue-0", partition="ordered")
        _enqueue(app, [send.using(ordered_by=f"order-{number % 10}").message() for number in range(tasks // 5)])
        _measure_cancellation(app, store, "ordered", "queue-0")
        _enqueue(app, list(_messages(app, tasks * 16 // 5)))
        settle_down(store)
        _measure_pages(app, store, tasks * 4)


if __name__ == "__main__":
    each_store(measure, 100_000)
