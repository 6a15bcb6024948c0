"""The remedies of the recipe "A slow customer" reach tasks that are already waiting, and ``why`` names the cause."""

import re
import threading
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskmq import App, Dead, Defer, Limit, Partition, Retry, TaskState
from taskmq._stores.base import Claim
from taskmq._utils.commands import COMMAND_NAMES
from taskmq.cli.main import cli
from taskmq.testing import Sandbox
from tests.support.waiting import until


def test_raised_max_running_applies_to_the_backlog_and_to_later_tasks() -> None:
    app = App("memory://")
    upload = app.ref("upload").using(partition=Partition("customer", max_running=1))
    app.enqueue_many(upload.message() for _ in range(20))
    app.partition("default", "customer").configure(max_running=10)
    upload.enqueue()
    assert len(app.store.claim(Claim(queues=["default"], limit=20, worker="w")).deliveries) == 10


def test_raised_weight_gives_a_parked_backlog_more_of_the_budget() -> None:
    app, started = App("memory://"), Counter[str]()

    @app.task(limit=Limit("llm", budget="400/m", cost=10), partition=lambda customer: customer)
    def summarize(customer: str) -> None:
        started[customer] += 1

    with Sandbox(app) as sandbox:
        app.enqueue_many(summarize.message(customer) for customer in ["slow", "other"] * 100)
        sandbox.run("1s")
        started.clear()
        app.partition("default", "slow").configure(weight=3)
        sandbox.run("90s")
    assert started["slow"] == pytest.approx(30, abs=2)
    assert started.total() == 40


def test_raised_budget_applies_to_the_backlog() -> None:
    app, started = App("memory://"), Counter[str]()

    @app.task(limit=Limit("llm", budget="100/m", cost=10), partition=lambda customer: customer)
    def summarize(customer: str) -> None:
        started[customer] += 1

    with Sandbox(app) as sandbox:
        app.enqueue_many(summarize.message(customer) for customer in ["slow", "other"] * 100)
        sandbox.run("1s")
        app.limit("llm").configure(budget="600/m")
        sandbox.run("1s")
    assert started.total() == 60
    assert started["slow"] == pytest.approx(30, abs=1)


def test_resumed_key_starts_the_task_that_paused_it_but_no_failed_one() -> None:
    app, responses = App("memory://"), [500, 429]

    @app.task(limit=Limit("provider", 1), retry=Retry(max_attempts=3, base="30m", cap="30m"))
    def call() -> None:
        response = responses.pop(0) if responses else 200
        if response != 200:
            raise Defer("2h", limit=True) if response == 429 else OSError()

    with Sandbox(app) as sandbox:
        failed, *handles = app.enqueue_many(call.message() for _ in range(5))
        sandbox.run("1s", raise_errors=False)
        app.limit("provider").resume()
        sandbox.run("1s")
        assert {handle.state() for handle in handles} == {TaskState.SUCCEEDED}
        assert failed.state() is TaskState.RETRYING


def test_retried_workflow_finishes_despite_a_backlog() -> None:
    app, is_fixed = App("memory://"), []

    @app.task(limit=Limit("provider", rate="1/s"), partition=lambda customer: customer)
    def call(customer: str) -> None:
        if customer == "slow" and not is_fixed:
            raise Dead("rejected")

    with Sandbox(app) as sandbox:
        app.enqueue_many(call.message("other") for _ in range(100))
        workflow = app.start(call.step("slow"))
        sandbox.run("5s", raise_errors=False)
        assert workflow.state() is TaskState.FAILED
        is_fixed.append(True)
        workflow.retry()
        sandbox.run("5s")
        assert workflow.state() is TaskState.SUCCEEDED


@pytest.mark.simulated
def test_why_names_busy_workers_and_not_a_limit_that_has_room() -> None:
    app, release = App("memory://"), threading.Event()
    page = app.task(name="page", limit=Limit("shop", rate="5/s"))(lambda: None)
    slow = app.task(name="slow", priority=5)(lambda: release.wait(600))
    last = app.enqueue_many(page.message() for _ in range(90))[-1]
    with app, app.worker(concurrency=1, prefetch=0):
        until(lambda: last.info().parked, "the backlog is not parked")
        slow.enqueue()
        try:
            until(lambda: "its workers are busy" in app.why(last.id), "why blames the limit", 60)
        finally:
            release.set()


@pytest.mark.parametrize("program", ["taskmq", "python manage.py taskmq"])
def test_advice_names_the_program_that_the_operator_has_run(program: str, tmp_path: Path) -> None:
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        handle = app.ref("ask").enqueue()
        app.queue("default").pause()
    for arguments in (["why", handle.id], ["doctor"], ["doctor", "--json"]):
        output = CliRunner().invoke(cli, [*arguments, "--url", app.config.url], prog_name=program).output
        assert re.search(f"(:|run) {program} queue resume default", output)


@pytest.mark.parametrize("command", ["why", "doctor"])
def test_advice_to_resume_a_customer_names_its_scope(command: str, tmp_path: Path) -> None:
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        handle = app.ref("ask", queue="mail", partition="acme").enqueue()
        app.customer("acme", queue="mail").pause()
    arguments = ["why", handle.id] if command == "why" else [command]
    output = CliRunner().invoke(cli, [*arguments, "--url", app.config.url]).output
    assert re.search("resume the customer in all its queues(:|, run) taskmq customer resume acme", output)


def test_advice_knows_every_command() -> None:
    assert sorted(COMMAND_NAMES) == sorted(cli.list_commands(None))
