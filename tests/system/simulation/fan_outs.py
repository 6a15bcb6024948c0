"""A large customer's changes to several records, sent together by one route, beside a small customer's change.

The tasks have their own queue, which the run's listings leave out. ``promises/fan_outs.py`` has the checks.
"""

import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

from taskmq import App, Dead, Retry, TaskState, current
from tests.system.simulation.application import FAN_OUT_QUEUE
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

ROUTES = ("return", "chain", "children", "schedule", "start", "enqueue")
RECORD_COUNT, VERSION_COUNT = 4, 3
LARGE, SMALL = "giant", "bolt"
HOLD_TIME, REVIEW_TIME = 6.0, 75.0
"""The seconds until a release, and those after which maintenance has found that a workflow's root is deleted."""
TIMEOUT = 400.0


@dataclass(frozen=True)
class FanOut:
    large_route: str
    small_route: str
    failing_version: int | None
    """The version of the large customer's first record that fails until an operator releases its order."""

    @classmethod
    def of_seed(cls, seed: int) -> FanOut:
        """Return the fan-out of an even seed. Six such seeds in a row use all routes."""
        cycle, position = divmod(seed // 2, len(ROUTES))
        failing_version = (VERSION_COUNT - 1, 0, None)[(cycle + position) % 3]
        return cls(ROUTES[position], Random(f"fan-out {seed}").choice(ROUTES), failing_version)


def changes_of(customer: str) -> list[tuple[str, int]]:
    """Return the record and the version of each change, in the sequence in which they are sent."""
    if customer == SMALL:
        return [(f"{SMALL}/0", 0)]
    return [(f"{LARGE}/{record}", version) for version in range(VERSION_COUNT) for record in range(RECORD_COUNT)]


def add_handlers(app: App, run: Run, fan_out: FanOut) -> None:
    options = {"queue": FAN_OUT_QUEUE, "retry": Retry(max_attempts=20, backoff="fixed", base=0.5)}

    @app.task(name="change", ordered_by=lambda record, **_: record, **options)
    def change(record: str, version: int) -> None:
        task = run.read_record(current().task_id)
        if task is not None and task.state is TaskState.RUNNING and task.epoch == current().epoch:
            run.history.changes.append(task)
            run.history.observe("change", record, version)
            time.sleep(0.3)
            if (record, version) == (f"{LARGE}/0", fan_out.failing_version) and not task.replays:
                raise Dead("the change is invalid")

    @app.task(name="return", retention=0, failed_retention=0, **options)
    def return_steps(customer: str) -> Any:
        return [change.step(*arguments) for arguments in changes_of(customer)]

    @app.task(name="children", **options)
    def spawn_children(customer: str) -> None:
        for record, version in changes_of(customer):
            current().spawn(f"{record}-{version}", change.message(record, version))


def produce(run: Run, fan_out: FanOut, app: App) -> None:
    """Send both customers' changes, release the held order after a while, and wait for the end."""
    history, deadline = run.history, run.history.now + TIMEOUT
    history.observe("fan-out", LARGE, fan_out)
    _send(run, app, LARGE, fan_out.large_route)
    _send(run, app, SMALL, fan_out.small_route)
    order = app.partition(FAN_OUT_QUEUE, f"!{LARGE}/0")
    expected_changes = {*changes_of(LARGE), *changes_of(SMALL)}
    while history.now < deadline:
        time.sleep(1)
        if (info := persist("fan-out", order.info)) is not None and info.held_by is not None:
            time.sleep(REVIEW_TIME if fan_out.large_route == "return" else HOLD_TIME)
            persist("fan-out", order.release)
        elif info is None and expected_changes == {tuple(task.args) for task in history.changes}:
            return


def _send(run: Run, app: App, customer: str, route: str) -> None:
    change, changes = app.handlers["change"], changes_of(customer)
    messages = [change.using(partition=customer).message(*arguments) for arguments in changes]

    def start() -> None:
        steps: list[Any] = []
        for record, version in changes:
            is_dependent = route == "chain" and version == VERSION_COUNT - 1
            steps.append((change.using(after=steps[1]) if is_dependent else change).step(record, version))
        app.start(steps, partition=customer, key=customer)

    if route == "enqueue":
        persist("fan-out", lambda: app.enqueue_many(messages))
    elif route in ("start", "chain"):
        persist("fan-out", start)
    elif route == "schedule":
        for number, message in enumerate(messages):  # the schedules of one record are due one after the other
            due_at = datetime.fromtimestamp(time.time(), UTC) + timedelta(seconds=0.1)
            run.inspector.schedule(f"{customer}-{number}", message, at=due_at)
            time.sleep(0.01)
    else:  # this task leaves no record, so the call could not be repeated after a lost response
        run.inspector.handlers[route].using(partition=customer).enqueue(customer)
