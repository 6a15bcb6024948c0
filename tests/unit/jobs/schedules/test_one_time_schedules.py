"""One-time schedules after their tick."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from taskmq import App
from tests.unit.web.shop import opened, text

pytestmark = pytest.mark.simulated


def plan(app, name, seconds):
    moment = datetime.fromtimestamp(app.store.now() / 1e6, UTC) + timedelta(seconds=seconds)
    return app.schedule(name, app.handlers["remind"].message(), at=moment)


@pytest.fixture
def app(tmp_path):
    with App(f"sqlite:///{tmp_path}/tasks.db?synchronous=off") as app:
        app.task(name="remind", partition="acme", priority=5)(lambda: None)
        yield app


def test_deployment_rewrites_only_the_schedules_that_will_still_run(app):
    sent, coming = plan(app, "sent", 1), plan(app, "coming", 3600)
    with app.worker():
        time.sleep(5)
    with App(app.config.url) as new_app:
        new_app.task(name="remind", partition="acme", priority=7)(lambda: None)
        with new_app.worker():
            time.sleep(5)
    assert [schedule.info().version.definition.task.priority for schedule in (sent, coming)] == [5, 7]


def test_dashboard_counts_no_finished_schedule_as_a_fault_and_finds_one_by_name(app):
    plan(app, "appointment-1", 1)
    plan(app, "appointment-2", 3600)
    with app.worker():
        time.sleep(5)
    with opened(app) as visitor:
        assert "as planned" not in text(visitor.get("/schedules"))
        page = text(visitor.follow(visitor.get("/search?q=appointment-2")))
        assert ("appointment-2" in page, "appointment-1" in page) == (True, False)
        assert "No schedule has this text" in text(visitor.get("/schedules?name=appointment-3"))
        app.schedule("appointment-2").pause()
        assert "1 does not run as planned" in text(visitor.get("/schedules"))


@pytest.mark.parametrize("action", ["deleted", "replaced"])
@pytest.mark.parametrize("task_state", ["not enqueued", "waiting", "finished"])
def test_change_warns_only_if_the_task_of_the_schedule_still_waits(app, caplog, action, task_state):
    if task_state == "waiting":
        app.customer("acme").pause()
    reminder = plan(app, "appointment-7", 3600 if task_state == "not enqueued" else 1)
    with app.worker():
        time.sleep(5)
    reminder.delete() if action == "deleted" else plan(app, "appointment-7", 7200)
    warnings = [message for message in caplog.messages if f"appointment-7 was {action}" in message]
    commands = [f"taskmq task cancel {task.id}" for task in app.tasks(state="queued")]
    assert [message.rpartition("run ")[2] for message in warnings] == commands
    assert len(commands) == (task_state == "waiting")
