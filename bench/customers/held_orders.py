"""Compare the release and the erasure of a customer with ten held orders, among many holds and among a tenth of them.

python -m bench.customers.held_orders [STORE…] [HOLDS]
"""

from collections.abc import Callable, Iterator
from functools import partial

from bench.support.common import alternate, duration, report, seconds
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Dead

ORDERS_PER_CUSTOMER, ROUNDS = 10, 5

OPERATIONS: dict[str, Callable[[App, str], object]] = {
    "a customer's release": lambda app, customer: app.partition("default", customer).release(),
    "a customer's erasure": lambda app, customer: app.customer(customer).erase(),
}


def hold_orders(app: App, count: int) -> Iterator[str]:
    """Let the first of two tasks fail in each order, and return the customers."""
    customers = [f"customer-{number // ORDERS_PER_CUSTOMER}" for number in range(count)]
    calls = [app.ref("job", partition=customer, ordered_by=str(number)) for number, customer in enumerate(customers)]
    app.enqueue_many([call.message() for call in calls * 2])
    while deliveries := app.store.claim(Claim(queues=["default"], limit=500, worker="w")).deliveries:
        app.store.settle(Settle(items=[Settlement(delivery, Dead("down", "down")) for delivery in deliveries]))
    return iter(customers[::ORDERS_PER_CUSTOMER])


def time_operation(operation: Callable[[App, str], object], app: App, customers: Iterator[str]) -> float:
    """Return the seconds that an operation takes for the next customer."""
    return seconds(partial(operation, app, next(customers)))


def measure(store: str, count: int) -> None:
    """Fill two stores, and alternate the operations between them."""
    with App(new_url(store), namespace="few") as small, App(new_url(store), namespace="many") as large:
        sides = [(small, hold_orders(small, count // 10)), (large, hold_orders(large, count))]
        settle_down(store)
        for row, operation in OPERATIONS.items():
            few, many = alternate([partial(time_operation, operation, *side) for side in sides], ROUNDS)
            report(f"{row} among {count:,} holds", NAMES[store], many, duration, many.over(few))


if __name__ == "__main__":
    each_store(measure, 10_000)
