"""Calls with both a due time and an expiry, which must still be accepted."""

from datetime import UTC, datetime, timedelta

from taskmq import TaskState
from taskmq.testing import Sandbox


def test_delay_within_the_expiry_runs_also_after_the_sandbox_has_advanced(app):
    notify = app.task(name="notify", expires="10m")(lambda: None)
    with Sandbox(app) as sandbox:
        notify.using(delay="9m").enqueue()
        notify.using(delay="1h", expires="70m").enqueue()
        notify.using(delay="1h", expires=None).enqueue()
        assert sandbox.run("3d") == 3
        notify.using(run_after=datetime.now(UTC) + timedelta(minutes=5)).enqueue()
        assert sandbox.run("1h") == 1


def test_late_call_for_a_past_meeting_expires_without_an_error(app):
    notify, start = app.task(name="notify")(lambda: None), datetime.now(UTC) - timedelta(hours=1)
    with Sandbox(app) as sandbox:
        handle = notify.using(run_after=start - timedelta(minutes=10), expires=start).enqueue()
        assert (sandbox.run(), handle.state()) == (0, TaskState.EXPIRED)


def test_step_runs_after_a_wait_that_is_longer_than_its_expiry(app):
    prepare = app.task(name="prepare")(lambda: None)
    notify = app.task(name="notify", expires="10m")(lambda: None)
    with Sandbox(app) as sandbox:
        workflow = app.start(notify.using(after=prepare.using(delay="1h").step()).step())
        sandbox.run("2h")
        assert workflow.state() is TaskState.SUCCEEDED
