"""A service that ships the orders of several customers. ``TASKMQ_URL`` names its store."""

import sys
import time

from taskmq import App, Retry

app = App()

LARGE_CUSTOMER, FLOOD_SIZE = "giant", 150
SMALL_CUSTOMERS = ("acme", "bolt", "cask")
STEPS = ("pack", "label", "send")


@app.task
def ship(customer: str, order: int, step: str) -> None:
    time.sleep(0.1)


@app.task(priority=9)
def alert(text: str) -> None:
    time.sleep(0.1)


@app.task(priority=1, retry=Retry(max_attempts=3, base=0.5, jitter=False))
def charge(card: str) -> None:
    time.sleep(0.1)
    raise ConnectionError("the bank does not answer")


def enqueue_workload(*, with_customers: bool) -> None:
    """Enqueue a flood of orders, and then one order of each small customer, a failing payment and an alert."""

    def enqueue_orders(customer: str, count: int, steps: tuple[str, ...]) -> None:
        partition = customer if with_customers else None  # the only difference between the two runs
        app.enqueue_many(
            ship.using(partition=partition, ordered_by=f"{customer}/{order}").message(customer, order, step)
            for order in range(count)
            for step in steps
        )

    enqueue_orders(LARGE_CUSTOMER, FLOOD_SIZE, ("send",))
    for customer in SMALL_CUSTOMERS:
        time.sleep(0.4)
        enqueue_orders(customer, 1, STEPS)
    charge.enqueue("4000-0000")
    time.sleep(0.4)
    alert.enqueue("the freezer is warm")


if __name__ == "__main__":
    with app:
        enqueue_workload(with_customers="--with-customers" in sys.argv)
