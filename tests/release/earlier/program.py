"""An application that ``upgrade.py`` runs with the last release and the checkout together."""

import os
import sys
import time

from taskmq import App, Limit, Retry, current

app = App(os.environ["TASKMQ_URL"])
PARTITIONS = 3
BATCH_SIZE = 30


@app.task(name="record", retry=Retry(max_attempts=3, backoff="fixed", base=0.05))
def record(group: str, number: int, padding: str = "") -> int:
    """Append the call to the ledger. A task of the group ``retry`` fails first."""
    if group == "retry" and current().attempt == 1:
        raise ValueError("planned")
    time.sleep(0.005)
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{group} {number} {os.environ['RELEASE']}\n")
    return number + len(padding)


def order_options(number: int) -> dict:
    order = number % PARTITIONS
    customer = f"customer-{order % 2}"
    return {"partition": customer, "ordered_by": str(order), "limit": Limit(customer, 1)}


def enqueue(batch: int) -> None:
    """Enqueue one batch of each kind of task, and print the id of the task whose key all batches share."""
    numbers = range(batch * BATCH_SIZE, (batch + 1) * BATCH_SIZE)
    options = {"plain": {}, "delayed": {"delay": 0.2}, "retry": {"priority": 5}, "limited": {"limit": Limit("k", 2)}}
    for group, group_options in options.items():
        app.enqueue_many(record.using(**group_options).message(group, number) for number in numbers)
    app.enqueue_many(record.message("large", number, "x" * 20_000) for number in numbers)
    app.enqueue_many(record.using(**order_options(number)).message("ordered", number) for number in numbers)
    print(record.using(key="shared").enqueue("keyed", 7).id)


if __name__ == "__main__":
    enqueue(int(sys.argv[1]))
