"""Compare the overview, doctor and a scrape among many retrying tasks with the same among 20,000.

python -m bench.scaling.retrying_tasks [STORE…] [TASKS]
"""

from collections.abc import Callable
from functools import partial

from bench.customers.customer_backlogs import time_request
from bench.support.common import alternate, duration, report, seconds
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App, Retry, outcome
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.web import Dashboard
from taskmq.web.http import Request

SMALL = 20_000
ROUNDS = 5
BATCH_SIZE = 1000
HOUR = 3_600_000_000
READS: dict[str, Callable[[App], float]] = {
    "the overview": lambda app: time_request(app, lambda dashboard: dashboard.answer(Request(method="GET", path="/"))),
    "doctor": lambda app: seconds(app.doctor),
    "a scrape of the metrics": lambda app: time_request(app, Dashboard.metrics),
}


def prepare(app: App, count: int) -> None:
    """Leave one customer's tasks in a backoff. The first batch has failed three times, and the others once."""
    task = app.ref("sync", partition="acme", retry=Retry(max_attempts=50))
    for start in range(0, count, BATCH_SIZE):
        app.enqueue_many(task.message(start + number) for number in range(BATCH_SIZE))
        for delay in (HOUR,) if start else (0, 0, HOUR):
            deliveries = []
            while claimed := app.store.claim(Claim(queues=["default"], limit=BATCH_SIZE, worker="w")).deliveries:
                deliveries += claimed
            retry = outcome.Retry(delay, "KeyError: 'e_mail'")
            app.store.settle(Settle(items=[Settlement(delivery, retry) for delivery in deliveries]))
    assert any(finding.check == "failing" for finding in app.doctor())


def measure(store: str, count: int) -> None:
    """Fill two stores, and alternate the reads between them."""
    with App(new_url(store), namespace="small") as small, App(new_url(store), namespace="large") as large:
        prepare(small, SMALL)
        prepare(large, count)
        settle_down(store)
        for row, read in READS.items():
            few, many = alternate([partial(read, app) for app in (small, large)], ROUNDS)
            report(f"{row} with {count:,} retrying tasks", NAMES[store], many, duration, many.over(few))


if __name__ == "__main__":
    each_store(measure, 1_000_000)
