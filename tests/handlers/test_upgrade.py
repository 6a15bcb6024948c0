"""Tasks that version 1.0.0 has suspended continue. Every store holds the same strings as this SQLite file."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from taskmq.testing.clock import FakeClock
from tests.handlers.suspended_by_1_0 import run_due_tasks, shop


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
