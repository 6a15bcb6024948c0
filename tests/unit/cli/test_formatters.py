"""How the command line shows a task."""

import re
from typing import Any

import pytest

from taskmq import Limit, Rate, TaskInfo, TaskState
from taskmq.cli.formatters import echo_task, progress_text, task_json
from taskmq.cli.output import echo_table
from taskmq.state import Progress


def info(**fields: Any) -> TaskInfo:
    base = {"id": "0" * 32, "queue": "q", "handler": "h", "state": TaskState.QUEUED, "priority": 0, "seq": 1}
    return TaskInfo(**{**base, "attempt": 1, "max_attempts": 3, "epoch": 1, **fields})


@pytest.mark.parametrize(
    ("progress", "text"),
    [
        (Progress(30), "30"),
        (Progress(30, 120), "30 of 120 (25%)"),
        (Progress(0.5, 2.0, "reading"), "0.5 of 2 (25%): reading"),
        (Progress(1, 0), "1 of 0"),
        (Progress(2000, note="rows"), "2000: rows"),
    ],
)
def test_progress_is_formatted_for_display(progress: Progress, text: str) -> None:
    assert progress_text(progress) == text


def test_task_show_has_progress_limit_and_version(capsys: pytest.CaptureFixture[str]) -> None:
    task = info(progress=Progress(3, 4, "rows"), limit=Limit("user:7", 2), parked=True, version="v2")
    echo_task(task)
    printed_fields = dict(line.split(None, 1) for line in capsys.readouterr().out.splitlines())
    assert (printed_fields["progress"], printed_fields["limit"]) == (
        "3 of 4 (75%): rows",
        "user:7: at most 2 running tasks",
    )
    assert (printed_fields["parked"], printed_fields["version"]) == ("true", "v2")
    fields = task_json(task)
    assert fields["progress"] == {"done": 3, "total": 4, "note": "rows"}
    assert fields["limit"] == {"key": "user:7", "n": 2}
    echo_task(info(limit=Limit("user:7", 2, rate=Rate(count=100, per=60.0, burst=5))))
    assert "user:7: at most 2 running tasks; rate 100 in 60 s, in bursts of up to 5" in capsys.readouterr().out
    echo_task(info())
    assert not {"progress", "limit", "parked", "version"} & {
        line.split()[0] for line in capsys.readouterr().out.splitlines()
    }


def test_a_wide_table_continues_on_indented_lines(capsys, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    echo_table(("id", "handler", "key", "error"), [("a" * 32, "docmill.tasks.summarize", "", "OSError: no\nanswer")])
    lines = re.sub(r"\x1b\[[0-9;]*m", "", capsys.readouterr().out).splitlines()
    assert lines == ["id", "a" * 32, "    handler: docmill.tasks.summarize", "    error: OSError: no answer"]
