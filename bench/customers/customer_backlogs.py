"""Compare the cost of a customer's page and of a scrape of the metrics with many tasks and with 20,000.

A thousand customers have three orders each. Some orders run a task, and some are held. Each request goes to a new
dashboard, so that nothing is cached.

python -m bench.customers.customer_backlogs [STORE…] [TASKS]
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from bench.support.common import alternate, duration, fill, report, seconds
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App, Partition
from taskmq._model.ids import new_id
from taskmq._stores.base import Claim, Settle, Settlement, WorkerInfo
from taskmq.outcome import Ack, Dead
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request, Response

SMALL, CUSTOMERS, ORDERS, ROUNDS = 20_000, 1000, 3000, 7
HOUR = 3_600_000_000
REQUESTS: dict[str, Callable[[Dashboard], Response]] = {
    "a customer's page": lambda dashboard: dashboard.answer(
        Request(method="GET", path="/partitions", query={"queue": "default", "code": "customer-42"})
    ),
    "a scrape of the metrics": Dashboard.metrics,
}


def prepare(app: App, count: int) -> None:
    """Enqueue the tasks, finish a thousand, hold 50 orders, and leave 100 tasks running."""
    store = app.store
    fields = {"host": "h", "pid": 1, "pool": "threads", "concurrency": 100, "version": "1", "started_at": 0}
    store.heartbeat(WorkerInfo(id="w", queues=["*"], **fields), HOUR)  # type: ignore[arg-type]
    templates = [
        app.ref(
            "deliver", partition=Partition(f"customer-{order % CUSTOMERS}", max_running=2), ordered_by=order
        ).message()
        for order in range(ORDERS)
    ]
    fill(store, count, lambda number: replace(templates[number % ORDERS], id=new_id()))
    claims: list[tuple[int, Ack | Dead | None]] = [*[(100, Ack())] * 10, (50, Dead("failed")), (100, None)]
    for limit, outcome in claims:
        deliveries = store.claim(Claim(queues=["default"], limit=limit, worker="w", lease=HOUR, runs=False)).deliveries
        if outcome is not None:
            store.settle(Settle(items=[Settlement(delivery, outcome, 1000) for delivery in deliveries]))


def time_request(app: App, request: Callable[[Dashboard], Response]) -> float:
    """Return the seconds that a new dashboard takes for a request."""
    dashboard = Dashboard(app, access=lambda request: Access("bench", act=True))
    dashboard.answer(Request(method="GET", path="/healthz"))
    statuses: list[int] = []
    elapsed = seconds(lambda: statuses.append(request(dashboard).status))
    dashboard.close()
    assert statuses == [200]
    return elapsed


def measure(store: str, count: int) -> None:
    """Fill two stores, and alternate the requests between them."""
    with (
        App(new_url(store), namespace="small") as small,
        App(new_url(store), namespace="large") as large,
    ):
        prepare(small, SMALL)
        prepare(large, count)
        settle_down(store)
        for row, request in REQUESTS.items():
            few, many = alternate([partial(time_request, app, request) for app in (small, large)], ROUNDS)
            report(f"{row} with {count:,} tasks", NAMES[store], many, duration, many.over(few))


if __name__ == "__main__":
    each_store(measure, 1_000_000)
