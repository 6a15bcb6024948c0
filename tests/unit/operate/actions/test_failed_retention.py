"""``failed_retention`` keeps failures by every route that accepts ``retention`` (model.md §2)."""

import pytest
from click.testing import CliRunner

from taskmq import App, Dead, InvalidArgument, Retry, TaskFailed, TaskState, current
from taskmq._jobs.schedules.schedule_options import follow_handlers
from taskmq._jobs.schedules.scheduler import read_all
from taskmq._stores.base import Maintain
from taskmq.cli.main import cli
from taskmq.testing import Sandbox
from tests.stores.factories import IMPLEMENTATIONS, URLS
from tests.support.waiting import until

HOUR = 3_600_000_000
OPTIONS = {"retention": 0, "failed_retention": "5h"}
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture(params=IMPLEMENTATIONS)
def url(request, tmp_path):
    return URLS[request.param](tmp_path)


@pytest.fixture
def outage():
    return ["the mail server is down"]


@pytest.fixture
def app(url, outage):
    with App(url) as app:

        @app.task(name="send", **OPTIONS)
        def send(invoice):
            if outage:
                raise Dead(outage[0])

        app.task(name="render", **OPTIONS)(lambda invoice: invoice)
        yield app


def failed_hours(app):
    """Return the handler of each failed task, and how long it is kept."""
    tasks = [task for task in app.tasks(state="failed") if task.delete_at]
    return sorted((task.handler, (task.delete_at - task.finished_at) / HOUR) for task in tasks)


def test_failures_can_be_retried_and_successes_leave_nothing(app, outage):
    send = app.handlers["send"]
    send.enqueue(0)
    send.using(partition="acme", ordered_by="order", key="invoice").enqueue(1)
    app.enqueue_many([send.message(2), send.using(failed_retention="2h").message(3)])
    app.enqueue_many([send.using(failed_retention=None).message(4), app.handlers["render"].message(5)])
    app.run_worker(burst=True)
    assert failed_hours(app) == [("send", 2), *[("send", 5)] * 3, ("send", 168)]
    assert app.queue("default").stats().dead == len(app.store.recently_finished("default", HOUR, 9)) == 5
    outage.clear()
    assert app.tasks(state="failed").retry_all() == 5
    app.run_worker(burst=True)
    assert (list(app.tasks()), app.queue("default").stats().dead) == ([], 0)


@on_sqlite
def test_short_retention_keeps_failures_for_seven_days_by_every_route(app):
    notify = app.task(name="notify", retention="1h")(app.handlers["send"].function)
    with Sandbox(app) as sandbox:
        app.schedule("hourly", notify.message(0), every="1h")
        notify.enqueue(1)
        app.start(notify.step(2), retention=0)
        sandbox.run("1h", raise_errors=False)
        hours = failed_hours(app)
    assert hours[:2] + hours[3:] == [("notify", 168), ("notify", 168), ("taskmq.workflow", 168)]


@on_sqlite
def test_explicit_and_long_retentions_are_unchanged(app):
    notify = app.task(name="notify", retention=0, failed_retention=0)(app.handlers["send"].function)
    notify.enqueue(1)
    notify.using(retention="30d", failed_retention=None).enqueue(2)
    app.run_worker(burst=True)
    assert failed_hours(app) == [("notify", 720)]


def test_failed_workflow_keeps_its_steps_for_a_retry(app, outage):
    send, render = app.handlers["send"], app.handlers["render"]
    run = app.start(send.using(partition="acme").step(render.step(7)), **OPTIONS)
    app.run_worker(burst=True)
    for _ in range(3):
        app.store.maintain(Maintain())
    root = run.info()
    assert (root.state, root.delete_at - root.finished_at) == (TaskState.FAILED, 5 * HOUR)
    assert [step.delete_at for step in run.steps()] == [root.delete_at] * 2
    outage.clear()
    run.retry()
    with app.worker():
        until(lambda: app.store.get([run.id]) == [None])
    assert failed_hours(app) == []


def test_children_and_batches_have_their_handlers_retention(app):
    @app.task(name="bill", retry=Retry(max_attempts=2, base=0.01), retention=0, failed_retention="9h")
    def bill():
        current().spawn("mail", app.handlers["send"].message(1)).result()

    @app.batch(name="index", size=2, wait=0, retention=0, failed_retention="3h")
    def index(invoices: list[int]):
        raise Dead("the index is full")

    bill.using(partition="acme", ordered_by="order").enqueue()
    index.enqueue(1)
    with app.worker():
        until(lambda: failed_hours(app) == [("bill", 9), ("index", 3), ("send", 5)])


@on_sqlite
def test_schedule_follows_its_handler_unless_its_call_names_a_retention(app, url):
    def stored_hours():
        messages = {row.name: schedule.versions[-1].definition.task for row, schedule in read_all(app.store)}
        return {name: message.failed_retention / HOUR for name, message in messages.items()}

    send = app.handlers["send"]
    app.schedule("inherited", send.message(1), every="1d")
    app.schedule("named", send.using(failed_retention="1h").message(1), every="1d")
    app.schedule("named", send.using(failed_retention="2h").message(1), every="1d")
    with App(url) as next_release:
        next_release.task(name="send", retention=0, failed_retention="9h")(lambda invoice: None)
        follow_handlers(next_release.store, next_release.handlers)
    assert stored_hours() == {"inherited": 9, "named": 2}


@pytest.mark.parametrize("url", ["sqlite", "redis", "postgresql"], indirect=True)
def test_move_keeps_it(app, url, tmp_path):
    app.handlers["send"].enqueue(1)
    other_url = f"sqlite:///{tmp_path}/other.db"
    result = CliRunner().invoke(cli, ["move", "--from", url, "--to", other_url])
    assert result.exit_code == 0, result.output
    with App(other_url) as target:
        target.task(name="send")(app.handlers["send"].function)
        target.run_worker(burst=True)
        assert failed_hours(target) == [("send", 5)]


@on_sqlite
def test_sandbox_and_apply(app):
    send = app.handlers["send"]
    with Sandbox(app) as sandbox:
        send.enqueue(1)
        assert sandbox.enqueued(send)[0].options["failed_retention"] == 5 * 3600
        sandbox.run(raise_errors=False)
        assert failed_hours(app) == [("send", 5)]
    with pytest.raises(TaskFailed, match="the mail server is down"):
        send.using(failed_retention=0).apply(1)


@on_sqlite
def test_bad_values_are_rejected(app):
    for value in (-1, "366d", "soon", True):
        with pytest.raises(InvalidArgument, match="failed_retention"):
            app.handlers["send"].using(failed_retention=value)


def test_store_that_would_ignore_it_rejects_the_call():
    with App("amqp://localhost?state=sqlite:///state.db") as app, Sandbox(app):
        send = app.task(name="send", **OPTIONS)(lambda: None)
        for call in (send.enqueue, lambda: app.schedule("daily", send.message(), every="1d")):
            with pytest.raises(InvalidArgument, match="does not support failed_retention: pass only a retention"):
                call()
        assert (list(app.tasks()), list(read_all(app.store))) == ([], [])
        send.using(failed_retention=None).enqueue()
