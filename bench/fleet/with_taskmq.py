"""The fleet on taskmq. It also runs on earlier revisions, from 1.3 on."""

# mypy: ignore-errors
import asyncio
import logging
import signal
import sys
import time

from workload import SETTINGS, aproduce, backlog, produce, record, run_processes, task_duration

from taskmq import App, Limit, QueueFull


def create_app(role):
    """Return an app whose connections to PostgreSQL are named after the role."""
    url = SETTINGS["url"]
    return App(f"{url}&application_name={role}" if url.startswith("postgresql") else url)


app, producer_app = create_app("worker"), create_app("producer")
logging.getLogger("taskmq.worker").addFilter(lambda entry: not entry.getMessage().startswith("no handler has a queue"))


def in_thread(order: str, step: int) -> None:
    record("start", order, step)
    time.sleep(task_duration())
    record("end", order, step)


async def in_coroutine(order: str, step: int) -> None:
    record("start", order, step)
    await asyncio.sleep(task_duration())
    record("end", order, step)


handler = in_coroutine if SETTINGS["is_async"] else in_thread
app.task(name="ship")(handler)
ship = producer_app.task(name="ship")(handler)


def task_for(order):
    if SETTINGS["shape"] == "plain":
        return ship
    if SETTINGS["shape"] == "groups":
        return ship.using(ordered_by=order)
    customer = order.partition("-")[0]
    return ship.using(partition=customer, ordered_by=order, limit=Limit(f"customer:{customer}", SETTINGS["limit"]))


def run_worker(number):
    method = "claim" if hasattr(app.store, "claim") else "reserve"  # the name before 2.0
    claim_tasks = getattr(app.store, method)

    def record_claim(claim):
        record("claim")
        return claim_tasks(claim)

    setattr(app.store, method, record_claim)
    with app.worker(queues=["default"], concurrency=SETTINGS["slots"]):
        record("ready")
        signal.pause()


def run_producer(number):
    if SETTINGS["is_async"]:
        asyncio.run(aproduce(number, lambda order, step: task_for(order).aenqueue(order, step)))
    else:
        produce(number, lambda order, step: task_for(order).enqueue(order, step), QueueFull)


if sys.argv[1] == "fill":
    if SETTINGS["max_queued"]:
        app.queue("default").configure(max_queued=SETTINGS["max_queued"])
    messages = [task_for(order).message(order, step) for order, step in backlog()]
    for start in range(0, len(messages), 1000):
        producer_app.enqueue_many(messages[start : start + 1000])
else:
    with App(SETTINGS["url"]) as other_app:  # imports the worker and the driver once, before the forks
        other_app.task(name="unused", queue="unused")(task_duration)
        with other_app.worker(queues=["unused"]):
            pass
    run_processes(run_worker, run_producer)
