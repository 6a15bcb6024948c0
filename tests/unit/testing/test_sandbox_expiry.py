"""Tasks and workflows that expire while a sandbox simulates time."""

import pytest

from taskmq import App, Limit, TaskState, failed, optional
from taskmq.testing import Sandbox


@pytest.fixture
def app():
    return App()


@pytest.fixture
def echo(app):
    @app.task(name="echo")
    def echo(text: str) -> str:
        return text

    return echo


@pytest.mark.parametrize("option", ["expires", "deadline"])
def test_fallback_runs_when_a_parked_step_expires(app, echo, option):
    with Sandbox(app) as sandbox:
        app.limit("api").pause("1d")
        call = echo.using(limit=Limit("api", 1), **{option: "1m"}).step("call")
        workflow = app.start(optional(call), echo.using(after=failed(call), delay="1m").step("fallback"))

        assert sandbox.run("119s") == 0
        assert sandbox.run("1s") == 1
        assert workflow.state() is TaskState.SUCCEEDED


def test_expired_task_frees_its_budget_reservation(app, echo):
    with Sandbox(app) as sandbox:
        echo.using(limit=Limit("api", budget="100/h", cost=50)).enqueue("first")
        echo.using(limit=Limit("api", budget="100/h", cost=90), expires="1m").enqueue("large")
        small = echo.using(limit=Limit("api", budget="100/h", cost=10)).enqueue("small")

        sandbox.run("10m")

        assert small.state() is TaskState.SUCCEEDED


def test_steps_of_an_expired_workflow_are_cancelled(app, echo):
    with Sandbox(app) as sandbox:
        app.limit("api").pause("1d")
        workflow = app.start(echo.step(echo.using(limit=Limit("api", 1)).step("call")), deadline="1m")

        sandbox.run("10m")

        assert workflow.state() is TaskState.EXPIRED
        assert [step.state for step in workflow.steps()] == [TaskState.CANCELLED] * 2
