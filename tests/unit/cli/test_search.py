"""Searching from the command line, short ids, colour, and suggestions for mistyped commands."""

import sys
from pathlib import Path

import pytest

from taskmq import App
from taskmq.cli.output import echo_table
from taskmq.web.formatting import short_id
from tests.unit.cli.project import URL, Taskmq, kill, tasks

pytestmark = pytest.mark.usefixtures("shop")
APP = ("--app", "shop:app")


def enqueue(to: str) -> str:
    with App(URL) as app:
        return app.ref("shop.send").enqueue(to).id


def test_search_prints_named_arguments_and_errors(taskmq: Taskmq) -> None:
    matching_id = enqueue("ada@example.com")
    enqueue("bob@example.com")
    kill()
    ((task_id, state, _, _, arguments, error),) = taskmq(
        "task", "list", "--search", "ADA@", "--since", "1h", *APP
    ).table
    assert (task_id, state, arguments, error) == (
        matching_id,
        "FAILED",
        'to="ada@example.com"',
        "ValueError: no such address",
    )
    assert taskmq("task", "list", "--search", "ada", "--until", "2020-01-01", *APP).table == []
    assert taskmq("task", "list", "--since", "last-week", *APP).code == 2


def test_commands_accept_a_short_id_and_list_the_candidates_of_an_ambiguous_one(taskmq: Taskmq) -> None:
    first, second = enqueue("a"), enqueue("b")
    assert first in taskmq("task", "show", first[-8:], *APP).out
    assert taskmq("task", "cancel", second[-8:], *APP).out == f"{second} cancelled\n"
    assert taskmq("why", "ffffffffff", *APP).code == 3
    if first[:6] == second[:6]:  # the first six digits of the timestamp change every five hours
        ambiguous = taskmq("task", "cancel", first[:6], *APP)
        assert (ambiguous.code, first in ambiguous.err, second in ambiguous.err) == (2, True, True)
    assert tasks()[0].state == "QUEUED"


def test_commands_accept_the_short_ids_that_the_dashboard_shows(taskmq: Taskmq, shop: Path) -> None:
    task_id = enqueue("a")
    with App(f"sqlite:///{shop}/shop.db") as app:
        runs = [app.start([app.ref("part").step()]) for _ in range(2)]
        step_ids = [step.id for run in runs for step in run.steps()]
    for full_id in (task_id, runs[0].id, *step_ids):
        assert full_id in taskmq("why", short_id(full_id), "--json", *APP).out
    assert runs[1].id in taskmq("workflow", "show", short_id(step_ids[1]), *APP).out
    assert taskmq("task", "cancel", short_id(step_ids[0]), *APP).out == f"{step_ids[0]} cancelled\n"
    assert "pass the last 14 digits" in taskmq("why", step_ids[0][-6:], *APP).err


@pytest.mark.parametrize(("arguments", "meant"), [(["stauts"], "status"), (["task", "lsit"], "list")])
def test_mistyped_command_gets_a_suggestion(taskmq: Taskmq, arguments: list[str], meant: str) -> None:
    assert f"Did you mean '{meant}'?" in taskmq(*arguments).err


@pytest.mark.parametrize("no_color", [False, True])
def test_terminal_table_keeps_ids_whole_and_colours_states(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], no_color: bool
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for name, value in {"COLUMNS": "70", "TERM": "xterm", "NO_COLOR": "1" if no_color else ""}.items():
        monkeypatch.setenv(name, value)
    echo_table(("id", "state", "error"), [("a" * 32, "FAILED", "a long message " * 20)])
    printed = capsys.readouterr().out
    assert "a" * 32 in printed
    assert ("\x1b[31mFAILED" in printed) is not no_color


def test_migrate_takes_the_store_from_an_app(taskmq: Taskmq, shop: Path) -> None:
    assert taskmq("migrate", "up", *APP).code == 0
    assert (shop / "shop.db").exists()
    assert taskmq("migrate", "status", *APP).code == 0
