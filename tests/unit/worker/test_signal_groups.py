"""Defer, RetryLater and Dead that a TaskGroup has wrapped in an exception group."""

import asyncio
from types import SimpleNamespace

import pytest

from taskmq import App, Dead, Defer, Limit, Retry, RetryLater, TaskState, current
from taskmq.client.execution import finish
from taskmq.testing import Sandbox


@pytest.mark.parametrize("kind", ["plain", "checkpoint", "batch"])
def test_a_429_in_a_task_group_pauses_the_limit_and_uses_no_attempt(kind):
    app, calls = App("memory://"), []

    async def call_api() -> None:
        calls.append(1)
        if len(calls) == 1:
            raise Defer("5m", limit=True)

    async def fetch(pages: list[int]) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(current().acheckpoint("call", call_api) if kind == "checkpoint" else call_api())

    options = {"limit": Limit("api", 1), "retry": Retry(max_attempts=2)}
    task = app.batch(size=2, wait=0, **options)(fetch) if kind == "batch" else app.task(**options)(fetch)
    with Sandbox(app) as sandbox:
        handles = [task.enqueue(page if kind == "batch" else [page]) for page in (1, 2)]
        sandbox.run("4m")
        assert len(calls) == 1
        assert handles[0].info().attempt == 0
        sandbox.run("2m")
        assert [handle.state() for handle in handles] == [TaskState.SUCCEEDED] * 2


@pytest.mark.parametrize(
    ("members", "state", "attempts"),
    [
        ([Defer("1h"), ExceptionGroup("inner", [Dead("invalid")])], TaskState.FAILED, 1),
        ([RetryLater("1s"), RetryLater("1h")], TaskState.RETRYING, 1),
        ([RetryLater("2h"), Defer("1h", limit=True)], TaskState.RETRYING, 0),
        ([Defer("1h"), OSError("a real error")], TaskState.FAILED, 2),
    ],
)
def test_the_strictest_signal_decides_unless_the_group_has_an_error(members, state, attempts):
    app = App("memory://")

    @app.task(retry=Retry(max_attempts=2, base="1s"))
    def fail() -> None:
        raise ExceptionGroup("calls", members)

    with Sandbox(app) as sandbox:
        handle = fail.enqueue()
        sandbox.run("10m", raise_errors=False)
        assert (handle.state(), handle.info().attempt) == (state, attempts)


@pytest.mark.parametrize(("error", "outcome"), [(Defer(5), "defer"), (Dead("no"), "dead"), (OSError(), "retry")])
def test_remote_worker_applies_a_signal_from_an_exception_group(error, outcome):
    def handler():
        raise BaseExceptionGroup("tasks", [error])

    assert finish(SimpleNamespace(task_id="a", epoch=1), handler)["outcome"] == outcome
