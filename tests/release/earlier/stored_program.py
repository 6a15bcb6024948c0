"""An application whose tasks the last release leaves in the store. ``test_stored_tasks.py`` runs it."""

import json
import os
import sys
import time

from taskmq import App, Retry, RetryLater, current

app = App(os.environ["TASKMQ_URL"])
CUSTOMERS = ("acme", "bolt")


def record(*fields: object) -> None:
    """Append a call to the ledger."""
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(" ".join(map(str, (*fields, os.environ["RELEASE"]))) + "\n")


@app.task(name="book")
def book(customer: str, name: str) -> None:
    record(customer, name)


@app.task(name="prepare")
def prepare(customer: str):
    return book.using(after=book.step(customer, "pick")).step(customer, "pack")


@app.task(name="order")
def order(customer: str) -> None:
    task = current()
    task.checkpoint("charge", record, customer, "charge")
    task.result(task.spawn("prepare", prepare.message(customer)))
    task.receive("resume")
    task.checkpoint("ship", record, customer, "ship")


@app.task(name="flaky", queue="later")
def flaky() -> int:
    """Succeed in an attempt that the default policy of an app without the setting did not have."""
    if current().attempt < 5:
        raise RetryLater(0)
    return current().attempt


@app.task(name="noop")
def noop(number: int) -> None:
    pass


def start_keyed_jobs() -> list:
    """Enqueue tasks and workflows whose keys outlive their records."""
    options = {"key_ttl": "1d", "retention": 0}
    handlers = [noop, noop.using(retry=Retry()), noop.using(retry=Retry(max_attempts=5))]
    tasks = [handler.using(key=f"task {n}", **options).enqueue(n) for n, handler in enumerate(handlers)]
    flows = [app.start(noop.step(1), key="plain", **options)]
    flows.append(app.start(handlers[2].step(1), key="policy", tags=["label"], **options))
    return [*tasks, *flows]


def wait_until(is_done) -> None:
    deadline = time.monotonic() + 60
    while not is_done():
        assert time.monotonic() < deadline, list(app.tasks())
        time.sleep(0.02)


def store() -> None:
    """Leave a suspended task in each customer's order, with tasks behind it, and waiting tasks. Print the ids."""
    keyed_ids, heads, entries = [handle.id for handle in start_keyed_jobs()], [], []
    for customer in CUSTOMERS:
        position = {"partition": customer, "ordered_by": f"account-{customer}"}
        heads.append(order.using(**position).enqueue(customer))
        entries += [book.using(**position).enqueue(customer, f"entry-{number}") for number in range(3)]
    with app.worker(queues=["default"]):
        wait_until(lambda: all(head.status().waiting_for == ["resume"] for head in heads))
        wait_until(lambda: all(head.state() == "RETRYING" for head in heads))
        wait_until(lambda: not any(app.store.get(keyed_ids)))
    entries += [book.enqueue("cato", "waiting"), book.using(delay=0.1).enqueue("dune", "delayed")]
    ids = {
        "heads": [head.id for head in heads],
        "entries": [entry.id for entry in entries],
        "flaky": flaky.enqueue().id,
    }
    print(json.dumps(ids | {"flaky": flaky.enqueue().id, "keyed": keyed_ids}))


def finish(ids: dict) -> None:
    """Run the stored tasks. Print the attempts of a waiting task, and the ids that the repeated keyed calls get."""
    keyed_ids = [handle.id for handle in start_keyed_jobs()]
    with app.worker():
        attempts = app.handle(ids["flaky"]).result(60)
        for task_id in ids["heads"]:
            app.handle(task_id).send("resume", True)
        for task_id in ids["heads"] + ids["entries"]:
            app.handle(task_id).result(60)
    print(json.dumps({"attempts": attempts, "keyed": keyed_ids}))


if __name__ == "__main__":
    finish(json.loads(sys.argv[2])) if sys.argv[1] == "finish" else store()
