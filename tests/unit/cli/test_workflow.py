"""``taskmq workflow``, and how other commands show steps."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from taskmq import App, Retry
from taskmq.cli.main import cli
from tests.support.signals import TIMEOUT


class Shell:
    def __init__(self, url: str) -> None:
        self.url = url
        self.app = app = App(url)
        self.declined = True

        @app.task(name="fetch")
        def fetch(order: int) -> int:
            return order

        @app.task(name="charge", retry=Retry(max_attempts=1))
        def charge(order: int) -> str:
            if self.declined:
                raise ValueError("CardDeclined")
            return "receipt"

        @app.task(name="ship")
        def ship(receipt: str, parcels: list[int]) -> None: ...

        self.run = app.start(ship.step(charge.step(fetch.step(7)), [fetch.step(n) for n in range(12)]), key="order-7")

    def work(self) -> None:
        with self.app.worker() as worker:
            assert worker.drain(TIMEOUT)

    def __call__(self, *arguments: str) -> Result:
        return CliRunner().invoke(cli, [*arguments, "--url", self.url], catch_exceptions=False)


@pytest.fixture
def shell(tmp_path: Path) -> Shell:
    return Shell(f"sqlite:///{tmp_path}/q.db")


def test_show_says_what_each_step_waits_for(shell: Shell) -> None:
    """``workflow show`` has a line for each step, one for a stage of many, and the reason of what waits."""
    shell.work()
    lines = shell("workflow", "show", shell.run.id).output.splitlines()
    assert lines[0].startswith(f"{shell.run.id}  order-7  FAILED after ")
    assert "step charge failed" in lines[0]
    rows = [line.split("\t") for line in lines[2:]]
    assert [row[:3] for row in rows] == [
        ["1", "fetch", "SUCCEEDED"],
        ["2–13", "fetch", "12 SUCCEEDED"],
        ["14", "charge", "FAILED"],
        ["15", "ship", "WAITING"],
    ]
    assert rows[2][3] == "ValueError: CardDeclined"
    remedy = f"to retry the failed steps: taskmq workflow retry {shell.run.id}"
    assert rows[3][3] == f"it waits for step 14, charge, which failed; {remedy}"


def test_task_show_says_which_results_a_step_takes(shell: Shell) -> None:
    ship = next(step for step in shell.run.steps() if step.handler == "ship")
    assert '[{"$result":"step 14"},{"$result":"steps 2-13"}]' in shell("task", "show", ship.id).output


def test_step_id_resolves_to_workflow(shell: Shell) -> None:
    step = next(shell.run.steps())
    assert shell("workflow", "show", step.id).output.startswith(shell.run.id)
    printed_tasks = [json.loads(line) for line in shell("workflow", "show", step.id, "--json").output.splitlines()]
    assert [task["state"] for task in printed_tasks] == ["QUEUED"] * 13 + ["WAITING"] * 2
    assert printed_tasks[-1]["available_at"] is None


def test_retry_resumes_workflow(shell: Shell) -> None:
    shell.work()
    header, row = (line.split("\t") for line in shell("workflow", "list").output.splitlines())
    assert header == ["id", "state", "queue", "handler", "priority", "partition", "attempt", "created", "name", "key"]
    assert row[1] == "FAILED"
    shell.declined = False
    assert shell("workflow", "retry", shell.run.id).exit_code == 0
    shell.work()
    assert json.loads(shell("workflow", "list", "--json").output)["state"] == "SUCCEEDED"


def test_cancel_ends_every_step(shell: Shell) -> None:
    assert shell("workflow", "cancel", shell.run.id).exit_code == 0
    assert {str(step.state) for step in shell.run.steps()} == {"CANCELLED"}


def test_a_task_without_steps_is_no_workflow(shell: Shell) -> None:
    task = shell.app.ref("fetch").enqueue(1)
    show_result = shell("workflow", "show", task.id)
    assert show_result.exit_code == 2
    assert f"task {task.id} has no steps; use taskmq task show" in show_result.output


def test_returned_step_id_resolves_to_parent_task(shell: Shell) -> None:

    @shell.app.task(name="several", retry=Retry(max_attempts=1))
    def several() -> list[str]:
        return [shell.app.handlers["charge"].step(n) for n in range(2)]

    task = several.enqueue()
    shell.work()
    steps = [*task.steps()]
    output = shell("workflow", "show", steps[0].id).output
    assert output.startswith(f"{task.id}  several  FAILED after ")
