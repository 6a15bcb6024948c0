"""An explicit ``defaults`` gives the meanings of its release, and no setting gives those of 1.2 without one."""

from __future__ import annotations

import asyncio
import dataclasses
import pickle
import time
from contextlib import nullcontext
from typing import Annotated

import pytest

import taskmq
from taskmq import App, Config, Dead, Encrypted, IdempotencyConflict, MessageConflict, Retry, current
from taskmq._defaults import BY_VERSION, STANDARD
from taskmq.testing import Sandbox
from tests.long_tasks.long_task_kit import run
from tests.support.waiting import until

BEFORE_1_2 = ("1.0", "1.1")
KEYS = ["k" * 43 + "="]


@dataclasses.dataclass
class Card:
    """A value with an encrypted field."""

    number: Annotated[str, Encrypted]


def charge(card: Card) -> None: ...


@pytest.fixture(params=["", *BY_VERSION], ids=lambda value: value or "unset")
def defaults(request, monkeypatch):
    monkeypatch.setenv("TASKMQ_DEFAULTS", request.param)
    return request.param


@pytest.fixture
def app(defaults):
    with App("memory://", encryption_keys=KEYS) as app:
        yield app


def test_copy_of_a_config_has_the_same_meanings(app, defaults, monkeypatch):
    monkeypatch.delenv("TASKMQ_DEFAULTS")
    copies = [
        dataclasses.replace(app.config, lease=5),
        Config(defaults=pickle.loads(pickle.dumps(app.config.defaults))),
    ]
    assert {config._defaults for config in copies} == {BY_VERSION.get(defaults, STANDARD)}


def test_retry_of_a_step_whose_own_retries_are_used_up(app, defaults, caplog):
    calls = []

    def book():
        calls.append("book")
        if len(calls) < 6:
            raise ConnectionError

    task = run(app, lambda: current().using(retry=Retry(max_attempts=3)).checkpoint("book", book))
    assert (task.state, len(calls)) == (("SUCCEEDED", 6) if defaults in BEFORE_1_2 else ("FAILED", 3))
    assert ('defaults="1.1"' in caplog.text) == (not defaults)


def test_effect_of_reading_the_last_attempt(app, defaults):
    attempts = []

    def handler():
        attempts.append(current().attempt)
        if len(attempts) > 1:
            current().checkpoint("download", str)
        if len(attempts) < 3:
            raise ConnectionError

    run(app, handler, retry=Retry(max_attempts=2))
    assert attempts == ([1, 2, 2] if defaults not in ("", "1.0", "1.2") else [1, 2])


def test_number_of_renewals(app, defaults):
    attempts = []

    def handler():
        attempts.append(current().attempt)
        current().advance("row", len(attempts))
        if len(attempts) < 110:
            raise ConnectionError

    run(app, handler, retry=Retry(max_attempts=3))
    assert attempts == {"1.0": [1, 2, 3], "1.1": [1, *[2] * 109]}.get(defaults, [1, *[2] * 101, 3])


@pytest.mark.simulated
def test_suspension_despite_a_busy_branch(defaults):
    app, began_at = App("memory://"), time.monotonic()

    @app.task(name="agent")
    async def agent():
        await asyncio.gather(asyncio.sleep(5), current().areceive("approval"))

    with app, app.worker():
        handle = agent.enqueue()
        until(lambda: handle.state() == "RETRYING", "the task was not suspended")
        assert (time.monotonic() - began_at < 5) == (defaults in BEFORE_1_2)


@pytest.mark.parametrize("runner", ["worker", "sandbox", "eager"])
def test_order_of_dead_and_after_run(defaults, runner, caplog):
    app, events = App("memory://", eager=runner == "eager"), []
    app.on("dead")(lambda context, outcome: events.append("dead"))
    app.on("after_run")(lambda context, outcome: events.append("after_run"))

    @app.task(name="ship")
    def ship():
        raise Dead("out of stock")

    with app, {"worker": app.worker, "sandbox": lambda: Sandbox(app), "eager": nullcontext}[runner]() as running:
        ship.enqueue()
        if runner == "worker":
            running.drain()
        elif runner == "sandbox":
            running.run(raise_errors=False)
    assert events == (["dead", "after_run"] if defaults in BEFORE_1_2 else ["after_run", "dead"])
    assert ('defaults="1.1"' in caplog.text) == (not defaults)


@pytest.mark.parametrize("declared", ["handler", lambda: "handler"], ids=["constant", "function"])
def test_partition_and_order_of_a_call_and_its_handler(app, defaults, declared):
    ordered = app.task(name="ordered", ordered_by=declared)(lambda: None).using(partition="call").message()
    parallel = app.task(name="parallel", partition=declared)(lambda: None).using(ordered_by="call").message()
    codes = [(message.partition.code, message.customer and message.customer.code) for message in (ordered, parallel)]
    is_replaced = defaults in BEFORE_1_2
    assert codes == ([("call", None), ("!call", None)] if is_replaced else [("!handler", "call"), ("!call", "handler")])


@pytest.mark.parametrize("route", ["enqueue", "workflow", "send", "post"])
def test_repetition_with_another_encrypted_value(app, defaults, route):
    task = app.task(charge)
    handle = task.enqueue(Card("0"))
    submit = {
        "enqueue": lambda card: task.using(key="k").enqueue(card).id,
        "workflow": lambda card: app.start(task.step(card), key="k").id,
        "send": lambda card: handle.send("card", card),
        "post": lambda card: handle.post("cards", card, key="k"),
    }[route]
    first_result = submit(Card("1"))
    with nullcontext() if defaults in BEFORE_1_2 else pytest.raises((IdempotencyConflict, MessageConflict)):
        assert submit(Card("2")) == first_result


@pytest.mark.parametrize("earlier_defaults", ["1.1", "1.2"])
def test_equal_encrypted_call_is_a_duplicate_after_the_setting_has_changed(app, earlier_defaults):
    earlier_app = App("memory://", encryption_keys=KEYS, defaults=earlier_defaults)
    earlier_app._store = app.store
    first, second = (producer.task(charge).using(key="k").enqueue(Card("1")) for producer in (earlier_app, app))
    assert first.id == second.id


@pytest.mark.parametrize("version", ["1.4", "1.5", "1.6", taskmq.__version__.rpartition(".")[0]])
def test_later_releases_mean_the_same_as_1_3(version) -> None:
    with App("memory://", defaults=version) as app:
        assert (app.config.defaults, app.config._defaults) == (version, BY_VERSION["1.3"])
