"""``taskmq schedule``, with one schedule declared in code and others only in the store."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from taskmq import App
from tests.unit.cli.project import SHOP, URL, Taskmq

IN_SHOP = ("--app", "shop")
NIGHTLY = """

@app.cron("0 3 * * *", tz="Europe/Warsaw", jitter="5m")
@app.task(priority=4)
def nightly() -> None:
    pass
"""


@pytest.fixture
def nightly(project: Path) -> Path:
    """The shop with a schedule in its code, and one that was made by hand."""
    (project / "shop.py").write_text(SHOP + NIGHTLY)
    with closing(App(URL)) as app:
        app.schedule("minutely", app.ref("shop.note").message("x"), every="1m")
    return project


def test_schedules_are_listed_and_shown(nightly: Path, taskmq: Taskmq) -> None:
    assert taskmq("schedule", "next", "shop.nightly", *IN_SHOP, "--count", "2").out.count("T03:0") == 2
    rows = {row[0]: row[1:5] for row in taskmq("schedule", "list", *IN_SHOP).table}
    assert rows == {
        "minutely": ["waiting", "every 1m 0s", "default", "shop.note"],
        "shop.nightly": ["resting", "0 3 * * * Europe/Warsaw", "default", "shop.nightly"],
    }
    output = taskmq("schedule", "show", "shop.nightly", *IN_SHOP).out
    assert "resting: no live worker declares it" in output
    assert "jitter    5m" in output
    schedules = [json.loads(line) for line in taskmq("schedule", "list", *IN_SHOP, "--json").lines]
    assert [
        (schedule_json["name"], schedule_json["version"], schedule_json["declared"]) for schedule_json in schedules
    ] == [
        ("minutely", 1, False),
        ("shop.nightly", 1, True),
    ]


def test_schedules_can_be_paused_resumed_run_and_deleted(nightly: Path, taskmq: Taskmq) -> None:
    by_url = ("--url", URL)
    assert taskmq("schedule", "pause", "minutely", *by_url).out == "schedule minutely is paused\n"
    assert (
        "paused: it is paused: taskmq schedule resume minutely" in taskmq("schedule", "show", "minutely", *by_url).out
    )
    assert taskmq("schedule", "resume", "minutely", *by_url).code == 0
    now = taskmq("schedule", "run", "minutely", *by_url).out.strip()
    past = [taskmq("schedule", "run", "minutely", *by_url, "--at", "2026-01-01T00:00Z").out for _ in range(2)]
    assert past[0] == past[1] != now
    (task,) = taskmq("task", "show", past[0].strip(), *by_url, "--json").json
    assert task["tick"].pop("start") <= task["created_at"]
    assert task["tick"] == {"schedule": "minutely", "version": 1, "at": "2026-01-01T00:00:00.000000Z"}
    assert "fired by hand" in taskmq("schedule", "show", "minutely", *by_url).out
    assert taskmq("schedule", "delete", "minutely", *by_url).code == 0
    assert taskmq("schedule", "delete", "minutely", *by_url).code == 3


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("pause", "nobody"), 3, "there is no schedule 'nobody'"),
        (("run", "minutely", "--at", "noon"), 2, "--at 'noon' is not a time like 2027-03-28T03:00:00+02:00"),
        (("run", "minutely", "--at", "2026-01-01T00:00"), 2, "has no time zone"),
        (("run", "minutely", "--at", "2100-01-01T00:00Z"), 2, "more than ten years ahead"),
        (("next", "minutely", "--count", "0"), 2, "--count"),
        (("show", "a b"), 2, "schedule 'a b' is not 1 to 128 characters"),
    ],
)
def test_invalid_argument_prints_one_line_error(
    nightly: Path, taskmq: Taskmq, arguments: tuple[str, ...], code: int, text: str
) -> None:
    ran = taskmq("schedule", *arguments, *IN_SHOP)
    assert (ran.code, ran.out) == (code, "")
    assert text in ran.err
