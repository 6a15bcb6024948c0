"""Tasks that an earlier release has suspended continue. Every store holds the same strings."""

import asyncio
import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from taskmq import App, TransportUnavailable, current
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Defer
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.unit.jobs.long_tasks.suspended_by_1_0 import run_due_tasks, shop


def test_suspended_tasks_continue_without_repeating_a_step(tmp_path):
    with closing(sqlite3.connect(tmp_path / "q.db")) as database:
        database.executescript(Path(__file__).with_name("suspended_by_1_0.sql").read_text())
    clock, calls = FakeClock(), []
    with shop(tmp_path / "q.db", clock, calls) as app:
        handles = {task.args[0]: app.handle(task.id) for task in app.tasks()}
        waits = {name: handle.status().waiting_for for name, handle in handles.items()}
        assert waits == {"sleep": ["pause"], "message": ["approval"], "timeout": ["approval"]}
        handles["message"].send("approval", "late")
        run_due_tasks(app)
        assert [handles[name].state() for name in ("message", "sleep")] == ["SUCCEEDED", "RETRYING"]
        assert handles["message"].result(0) == [7, "text", "late", 2]
        for name, result in (("sleep", [7, "text", "early", 2]), ("timeout", [7, "text", 2])):
            clock.advance(86400)
            run_due_tasks(app)
            assert handles[name].result(0) == result
    assert calls == []


def test_concurrent_steps_without_a_rank_replay_in_their_stored_order():
    values_of_1_0 = {
        "step:fast": '{"value":"fast","position":1}',
        "step:pay-fast": '{"value":"pay-fast","position":2}',
        "step:slow": '{"value":"slow","position":3}',
    }
    calls = []

    async def call(name):
        calls.append(name)
        return name

    with App("memory://") as app:

        @app.task
        async def race():
            task = current()
            await task.asleep("upgrade", "1h")
            branches = [asyncio.create_task(task.acheckpoint(name, call, name)) for name in ("new", "slow", "fast")]
            order = [await branch for branch in asyncio.as_completed(branches)]
            await task.acheckpoint(f"pay-{order[0]}", call, f"pay-{order[0]}")
            await task.asleep("later", "1h")
            return order

        with Sandbox(app) as tasks:
            handle = race.enqueue()
            (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="old")).deliveries
            app.store.save_checkpoints(delivery, values_of_1_0)
            app.store.settle(Settle(items=[Settlement(delivery, Defer(0), 0)]))
            tasks.run("3h")
            assert (handle.result(), calls) == (["fast", "slow", "new"], ["new"])


@pytest.mark.parametrize(
    ("name", "rebuilt_name"), [("ServerUnreachable", "ServerUnreachable"), ("Removed", "StepFailed")]
)
def test_caught_error_of_a_module_that_has_moved_is_raised_again(name, rebuilt_name):
    # The path and the format are those of 1.6.
    classes = [f"taskmq.transport.connections.reconnect:{name}", "taskmq.errors:TransportUnavailable"]
    failure = {"classes": classes, "text": "no answer", "args": ["no answer"], "has_path": True}
    entry = {"value": [failure | {"open": 1, "scope": "", "id": "1.1"}], "position": 1}
    calls = []

    with App("memory://") as app:

        @app.task
        def order():
            current().sleep("upgrade", "1h")
            try:
                current().checkpoint("ship", calls.append, "ship")
            except TransportUnavailable as error:
                return [kind.__name__ for kind in type(error).__mro__]

        with Sandbox(app) as tasks:
            handle = order.enqueue()
            (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="old")).deliveries
            later_sleep = json.dumps({"value": None, "position": 2, "until": 0})
            app.store.save_checkpoints(
                delivery, {"failure:ship\x1fstep": json.dumps(entry), "sleep:pause": later_sleep}
            )
            app.store.settle(Settle(items=[Settlement(delivery, Defer(0), 0)]))
            tasks.run("3h")
            assert rebuilt_name in handle.result()
    assert calls == []
