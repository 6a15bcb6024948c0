"""Long tasks on the command line and in the dashboard."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskmq import App, Dead, Handle, current
from tests.support.signals import TIMEOUT
from tests.support.waiting import until
from tests.unit.cli.project import Taskmq
from tests.unit.web.shop import opened, text

URL = "sqlite:///long.db?synchronous=off"


def fulfil() -> object:
    task = current()
    task.checkpoint("charge", lambda: {"payment": "<b>p-1</b>", "token": "abc"})
    approval = task.receive("approval", timeout="3d")
    if approval == "fail":
        raise Dead("rejected")
    return approval


@pytest.fixture
def app(project: Path) -> Iterator[App]:
    with App(URL) as app:
        app.task(name="fulfil")(fulfil)
        with app.worker():
            yield app


@pytest.fixture
def waiting(app: App) -> Handle[object]:
    handle: Handle[object] = app.ref("fulfil", ordered_by="order-7").enqueue()
    until(lambda: any(checkpoint.waiting for checkpoint in handle.checkpoints()))
    until(lambda: handle.state() == "RETRYING")  # the checkpoint is stored before the task is suspended
    return handle


def test_why_and_show_name_the_checkpoints_and_the_message(taskmq: Taskmq, waiting: Handle[object]) -> None:
    why = taskmq("why", "--url", URL, waiting.id).out
    assert "waits for message 'approval' until" in why
    assert f"taskmq task send {waiting.id} approval VALUE" in why
    assert "has finished 1 checkpoint: 'charge'" in why
    last_lines = [line.split()[:3] for line in taskmq("task", "show", "--url", URL, waiting.id).out.splitlines()[-2:]]
    assert [last_lines[0][:2], last_lines[1]] == [["checkpoint", "charge"], ["receive", "approval", "waiting"]]
    listed = json.loads(taskmq("task", "show", "--url", URL, waiting.id, "--json").out)["checkpoints"]
    assert [(checkpoint["name"], checkpoint["waiting"]) for checkpoint in listed] == [
        ("charge", False),
        ("approval", True),
    ]


def test_dashboard_shows_escaped_and_masked_checkpoints(app: App, waiting: Handle[object]) -> None:
    with opened(app) as visitor:
        page = visitor.get(f"/tasks/{waiting.id}")
    assert "It waits for message 'approval' until" in text(page)
    assert 'Done charge {"payment":"<b>p-1</b>","token":"•••"} Waiting approval for a message until' in text(page)
    assert b"<b>p-1" not in page.body


def test_send_delivers_json_and_reports_bad_input(taskmq: Taskmq, waiting: Handle[object]) -> None:
    def send(*arguments: str) -> tuple[int, str]:
        ran = taskmq("task", "send", "--url", URL, *arguments)
        return ran.code, ran.out + ran.err

    code, output = send(waiting.id, "approval", "yes")
    assert (code, "is not JSON" in output) == (2, True)
    assert send(waiting.id, "approval", '{"by": "ada"}')[0] == 0
    assert waiting.result(TIMEOUT) == {"by": "ada"}
    for arguments, expected_code, expected in (
        ((waiting.id, "approval", '{"by":"ada"}'), 0, "already has"),
        ((waiting.id, "approval", "false"), 1, "another value"),
        ((waiting.id, "other"), 1, "has finished"),
    ):
        code, output = send(*arguments)
        assert (code, expected in output) == (expected_code, True), output
    assert "there is no task" in send("0" * 32, "approval")[1]


@pytest.mark.parametrize("selection", ["id", "--all"])
def test_dead_replay_can_start_over(taskmq: Taskmq, waiting: Handle[object], selection: str) -> None:
    waiting.send("approval", "fail")
    until(lambda: waiting.state().terminal)
    assert "checkpoint  charge" in taskmq("failed", "show", "--url", URL, waiting.id).out
    assert (
        taskmq("failed", "retry", "--url", URL, "--start-over", waiting.id if selection == "id" else selection).code
        == 0
    )
    waiting.send("approval", "yes")
    assert waiting.result(TIMEOUT) == "yes"


def test_suspended_task_is_not_shown_as_retrying(taskmq: Taskmq, app: App, waiting: Handle[object]) -> None:
    with opened(app) as visitor:
        outputs = [text(visitor.get(path)).rpartition("Expired")[2] for path in ("/tasks", f"/tasks/{waiting.id}")]
    outputs += [taskmq("task", *arguments, "--url", URL).out for arguments in (["list"], ["show", waiting.id])]
    assert all("waiting for a message" in output.lower() for output in outputs)
    assert not any("RETRYING" in output for output in outputs)


def test_post_and_retry_from_a_checkpoint(taskmq: Taskmq, waiting: Handle[object]) -> None:
    for expected in ("was sent", "already has"):
        assert expected in taskmq("task", "post", "--url", URL, waiting.id, "notes", "1", "--key", "k").out
    waiting.send("approval", "fail")
    until(lambda: waiting.state().terminal)
    assert taskmq("task", "retry", "--url", URL, waiting.id, "--from-checkpoint", "typo").code == 2
    assert taskmq("task", "retry", "--url", URL, waiting.id, "--from-checkpoint", "approval").code == 0
    waiting.send("approval", "yes")
    assert waiting.result(TIMEOUT) == "yes"
    assert [(item.name, item.topic) for item in waiting.checkpoints()][-1] == ("notes", "notes")
