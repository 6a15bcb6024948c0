"""The progress of workflows on the dashboard."""

import pytest

from taskmq import App
from taskmq.outcome import Ack, Dead
from taskmq.web import step_progress
from taskmq.web.pages import workflows
from tests.unit.web.shop import end, links, opened, text


@pytest.fixture
def app(tmp_path):
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        yield app


@pytest.mark.parametrize(
    ("max_read_steps", "expected_text"),
    [(10, "3 succeeded , 2 failed , 1 cancelled"), (4, "1 failed , 0 cancelled , and 2 whose outcome was not read")],
)
def test_task_page_counts_steps_by_outcome(app, monkeypatch, max_read_steps, expected_text):
    monkeypatch.setattr(step_progress, "MAX_READ_STEPS", max_read_steps)
    root = app.start([app.ref("sync").step(number) for number in range(10)])
    end(app, "default", Ack(), 3)
    end(app, "default", Dead("failed"), 2)
    app.handle([*root.steps()][-1].id).cancel()
    with opened(app) as visitor:
        page = text(visitor.get(f"/tasks/{root.id}"))
    assert expected_text in page
    assert "6 of 10 finished" in page
    assert page.lower().count("it waits for 4 of 10 steps") == 1


def test_workflows_page_lists_a_root_that_its_steps_hide(app, monkeypatch):
    monkeypatch.setattr(workflows, "SCAN_SECONDS", 0)
    step = app.ref("sync").using(queue="steps")
    root = app.task(name="import_all")(lambda: [step.step(number) for number in range(5100)]).enqueue()
    with app.worker(queues=["default"]) as worker:
        assert worker.drain(60)
    with opened(app) as visitor:
        assert f"/workflows/{root.id}" in links(visitor.get("/workflows"))
