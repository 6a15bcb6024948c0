"""The rule for options where the sender lacks the handler's current code, or is itself a handler."""

from __future__ import annotations

from typing import Any

import pytest

from taskmq import App, Partition, Retry, RetryLater, TaskFailed, TaskState, current
from taskmq._stores.base import Claim, Extend, Renewal
from taskmq.testing import Sandbox

pytestmark = pytest.mark.simulated


def failing_app(url: str, max_attempts: int) -> tuple[App, list[int]]:
    app, attempts = App(url), []

    @app.task(name="call", retry=Retry(max_attempts=max_attempts, base=0))
    def call() -> None:
        attempts.append(current().attempt)
        raise ConnectionError

    return app, attempts


@pytest.mark.parametrize("max_attempts", [1, 6])
def test_waiting_task_follows_the_attempts_of_new_code_and_keeps_its_key(max_attempts: int) -> None:
    app, attempts = failing_app("memory://", max_attempts)
    handle = app.ref("call", key="event").enqueue()
    with app.worker() as worker:
        worker.drain()
    assert attempts == list(range(1, max_attempts + 1))
    assert handle.info().max_attempts == (50 if max_attempts == 1 else max_attempts)
    assert app.handlers["call"].using(key="event").enqueue().id == handle.id


def test_extra_attempts_are_added_to_those_of_the_handler() -> None:
    app, attempts = App("memory://"), []

    @app.task(name="call", retry=Retry(max_attempts=2, base=0))
    def call() -> None:
        attempts.append(current().attempt)
        raise RetryLater(0, extra_attempt=len(attempts) <= 2)

    app.ref("call").enqueue()
    with app.worker() as worker:
        worker.drain()
    assert attempts == [1, 2, 3, 4]


def test_handler_with_one_attempt_does_not_run_again_after_a_crash() -> None:
    app, attempts = failing_app("memory://", 1)
    handle = app.ref("call").enqueue()
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="lost", lease=1_000_000)).deliveries
    app.store.extend(Extend(items=[Renewal(delivery, started=True)]))
    with app.worker(), pytest.raises(TaskFailed, match="allows 1 attempt"):
        handle.result(120)
    assert (attempts, handle.state()) == ([], TaskState.FAILED)


@pytest.mark.parametrize("parent_options", [{}, {"ordered_by": "import"}])
def test_enqueued_task_inherits_the_customer(parent_options: dict[str, Any]) -> None:
    app = App("memory://")
    row = app.task(name="row")(lambda case: None)
    shared = app.task(name="shared", partition="handler")(lambda case: None)
    in_order = app.task(name="in_order", ordered_by=lambda case: case)(lambda case: None)

    @app.task(partition=Partition("acme", weight=3, max_running=2), **parent_options)
    def parent() -> None:
        row.enqueue("plain")
        row.using(key="event").enqueue("keyed")
        row.using(ordered_by="order").enqueue("ordered")
        app.start(row.step("step"))
        row.using(partition=None).enqueue("removed")
        row.using(partition="call").enqueue("call")
        shared.enqueue("handler")
        in_order.using(partition=None).enqueue("only ordered")

    with Sandbox(app) as sandbox:
        parent.enqueue()
        sandbox.run("1m")
        tasks = [task for task in app.tasks() if task.args]
        assert row.using(key="event").enqueue("keyed").duplicate
    customers = {
        task.args[0]: task.customer if str(task.partition).startswith("!") else task.partition for task in tasks
    }
    inherited = dict.fromkeys(("plain", "keyed", "ordered", "step"), "acme")
    assert customers == {**inherited, "removed": None, "only ordered": None, "call": "call", "handler": "handler"}
    assert [task.partition for task in tasks if task.handler == "in_order"] == ["!only ordered"]


def test_settings_of_an_operator_or_of_another_queue_are_not_inherited() -> None:
    app = App("memory://")
    row = app.task(name="row")(lambda: None)

    @app.task(partition=Partition("acme", weight=3))
    def parent(queue: str) -> None:
        row.using(queue=queue).enqueue()
        row.using(queue=queue).enqueue()
        app.queue(queue).pause()

    with Sandbox(app) as sandbox:
        parent.enqueue("other")
        sandbox.run()
        assert app.partition("other", "acme").info().weight == 1
        customer = app.partition("default", "acme")
        parent.enqueue("default")
        customer.configure(weight=9, rate="5/m")
        sandbox.run()
        customer.reset()
        assert (customer.info().weight, customer.info().rate) == (3, None)
