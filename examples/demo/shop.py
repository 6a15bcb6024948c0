"""A service that ships the parcels of several customers. ``TASKMQ_URL`` names its store."""

import sys
import time

from taskmq import App, Retry

app = App()

LARGE_CUSTOMER, FLOOD_SIZE = "acme", 150
SMALL_CUSTOMERS = ("bolt", "crest", "dune")
STEPS = ("pack", "label", "send")


@app.task
def ship(customer: str, parcel: int, step: str) -> None:
    time.sleep(0.1)


@app.task(priority=9)
def alert(text: str) -> None:
    time.sleep(0.1)


@app.task(priority=1, retry=Retry(max_attempts=3, base=0.5, jitter=False))
def charge(card: str) -> None:
    time.sleep(0.1)
    raise ConnectionError("the bank does not answer")


def enqueue_workload(*, with_customers: bool) -> None:
    """Enqueue a flood of parcels, and then one parcel of each small customer, a failing payment and an alert."""

    def enqueue_parcels(customer: str, count: int, steps: tuple[str, ...]) -> None:
        partition = customer if with_customers else None  # the only difference between the two runs
        app.enqueue_many(
            ship.using(partition=partition, ordered_by=f"{customer}/{parcel}").message(customer, parcel, step)
            for parcel in range(count)
            for step in steps
        )

    enqueue_parcels(LARGE_CUSTOMER, FLOOD_SIZE, ("send",))
    for customer in SMALL_CUSTOMERS:
        time.sleep(0.4)
        enqueue_parcels(customer, 1, STEPS)
    charge.enqueue("4000-0000")
    time.sleep(0.4)
    alert.enqueue("the freezer is warm")


if __name__ == "__main__":
    with app:
        enqueue_workload(with_customers="--with-customers" in sys.argv)
