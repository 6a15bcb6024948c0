"""Compare the CPU time of a task under a plan's budget and its rate, and with an exhausted customer's backlog.

The CPU time is that of this process and of the store's server, from the enqueue to the settle, among 1,000 customers.

python -m bench.customers.budgets [STORE…] [TASKS OF THE EXHAUSTED CUSTOMER]
"""

import time
from functools import partial

from bench.features.nested_jobs import server_cpu_time
from bench.support.common import alternate, duration, report
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App, Limit
from taskmq._model.cost import RunCost
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack

CUSTOMERS, TASKS, BATCH, ROUNDS = 1000, 2000, 16, 5
CLAIM = Claim(queues=["default"], limit=BATCH, worker="w", runs=False)
LIMITS = {"with a provider's limit": Limit("provider", budget="2000000000/m", cost=800), "without a limit": None}


def cpu_time_per_task(store: str, app: App, limit: Limit | None) -> float:
    """Enqueue and finish tasks that report their costs."""
    tasks = [app.ref("call", partition=f"customer-{number}", limit=limit) for number in range(CUSTOMERS)]
    messages, count = [tasks[number % CUSTOMERS].message() for number in range(TASKS)], 0
    began = time.process_time() + server_cpu_time(store)
    app.enqueue_many(messages)
    deliveries = app.store.claim(CLAIM).deliveries
    while deliveries:
        count += len(deliveries)
        items = [Settlement(delivery, Ack(), 1000, cost=RunCost.of(500)) for delivery in deliveries]
        deliveries = app.store.settle_and_claim(Settle(items=items), CLAIM)[1].deliveries
    assert count == TASKS
    return (time.process_time() + server_cpu_time(store) - began) / TASKS


def exhaust_customer(app: App, task_count: int) -> None:
    """Add a customer that has spent its budget and has this many waiting tasks."""
    task = app.ref("call", partition="exhausted")
    task.enqueue()
    app.store.settle(
        Settle(items=[Settlement(app.store.claim(CLAIM).deliveries[0], Ack(), 1000, cost=RunCost.of(10**9))])
    )
    app.enqueue_many(task.message() for _ in range(task_count))


def measure(store: str, task_count: int) -> None:
    """Fill three stores, and alternate between them."""
    with (
        App(new_url(store), namespace="rate") as with_rate,
        App(new_url(store), namespace="budget") as with_budget,
        App(new_url(store), namespace="exhausted") as with_backlog,
    ):
        with_rate.queue("default").configure(partition_rate="10000/d")
        for app in (with_budget, with_backlog):
            app.queue("default").configure(partition_budget="1000000/d")
        for row, limit in LIMITS.items():
            sides = [partial(cpu_time_per_task, store, app, limit) for app in (with_rate, with_budget)]
            rate_time, budget_time = alternate(sides, ROUNDS)
            report(f"a budget over a rate, {row}", NAMES[store], budget_time, duration, budget_time.over(rate_time))
        exhaust_customer(with_backlog, task_count)
        settle_down(store)
        sides = [partial(cpu_time_per_task, store, app, None) for app in (with_budget, with_backlog)]
        usual_time, backlog_time = alternate(sides, ROUNDS)
        row = f"with {task_count:,} tasks of an exhausted customer"
        report(row, NAMES[store], backlog_time, duration, backlog_time.over(usual_time))


if __name__ == "__main__":
    each_store(measure, 100_000)
