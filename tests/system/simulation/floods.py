"""Two orders whose tasks become due or runnable at the end of a flood, while a newer task of each is ready.

The first task of each order ends when the flood begins. It has a customer, so that the newer task is not claimed in
one run with it. ``promises/floods.py`` has the checks.
"""

import time
from datetime import UTC, datetime
from functools import partial

from taskmq import App, Retry, TaskState, current
from tests.system.simulation.application import FAN_OUT_QUEUE
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

DUE_ORDER, STEP_ORDER = "due", "steps"
POSITIONS = [0, 1, 2, 3, 4]
"""The tasks of each order: the first, three that become due or runnable, and the newer one."""
DUE_COUNT, STEP_COUNT = 200, 60
"""The sizes of the floods, which must exceed the slices of Redis, because its scripts cannot be shrunk."""
LEAD_TIME, TIMEOUT = 3.0, 400.0


def add_handlers(app: App, run: Run) -> None:
    @app.task(name="book", queue=FAN_OUT_QUEUE, retry=Retry(max_attempts=20, backoff="fixed", base=0.5))
    def book(order: str | None = None, position: int = 0, end_time: float = 0) -> None:
        task = run.read_record(current().task_id)
        if order and task is not None and task.state is TaskState.RUNNING and task.epoch == current().epoch:
            run.history.observe("booking", order, position)
        time.sleep(max(0, end_time - time.time()))


def produce(run: Run, app: App) -> None:
    """Send the tasks of both orders with their floods, and wait for the end."""
    history, book = run.history, app.handlers["book"]
    history.observe("flood", "")
    send_delayed_tasks = partial(_send_delayed_tasks, customer_count=DUE_COUNT if run.scenario.seed % 2 else 1)
    for order, send in ((DUE_ORDER, send_delayed_tasks), (STEP_ORDER, _send_steps)):
        send(app, time.time() + LEAD_TIME)
        newer_task = book.using(ordered_by=order).message(order, POSITIONS[-1])
        persist("flood", lambda message=newer_task: app.enqueue_many([message]))
        deadline = history.now + TIMEOUT
        while history.now < deadline and {item.value for item in history.observed("booking", order)} != {*POSITIONS}:
            time.sleep(1)


def _send_delayed_tasks(app: App, due_time: float, customer_count: int) -> None:
    book = app.handlers["book"]
    delayed = book.using(run_after=datetime.fromtimestamp(due_time, UTC))
    messages = [
        book.using(partition="first", ordered_by=DUE_ORDER).message(DUE_ORDER, 0, due_time),
        *(delayed.using(partition=f"customer-{n % customer_count}").message() for n in range(DUE_COUNT)),
        *(delayed.using(partition="last", ordered_by=DUE_ORDER).message(DUE_ORDER, n) for n in POSITIONS[1:-1]),
    ]
    persist("flood", lambda: app.enqueue_many(messages))


def _send_steps(app: App, end_time: float) -> None:
    def start() -> None:
        first = app.handlers["book"].using(partition="first", ordered_by=STEP_ORDER).step(STEP_ORDER, 0, end_time)
        dependent = app.handlers["book"].using(after=first)
        steps = [dependent.step() for _ in range(STEP_COUNT)]
        steps += [dependent.using(ordered_by=STEP_ORDER).step(STEP_ORDER, position) for position in POSITIONS[1:-1]]
        app.start(steps, key=STEP_ORDER)

    persist("flood", start)
