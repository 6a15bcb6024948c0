"""Actions on customers and orders do what they report, and ``doctor`` names the mistakes that they cannot prevent."""

import asyncio

import pytest
from click.testing import CliRunner

from taskmq import App, Dead, Debounce, InvalidArgument, Limit, Partition, QueueConfig
from taskmq._stores.base import Claim
from taskmq.cli.main import cli
from taskmq.testing import Sandbox


@pytest.fixture
def app():
    with App("memory://", queues={"default": QueueConfig(on_dead="hold")}) as app:
        yield app


def claim(app, limit=10):
    return app.store.claim(Claim(queues=["default"], limit=limit, worker="w")).deliveries


def findings(app, check):
    return [finding for finding in app.doctor() if finding.check == check]


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda app: app.limit("plan:*").pause(), "only configure and reset take a prefix"),
        (lambda app: app.limit("plan:*").resume(), "only configure and reset take a prefix"),
        (lambda app: app.partition("default", "customer-*").pause(), "patterns are not supported"),
        (lambda app: app.partition("default", "!endpoint-*").resume(), "patterns are not supported"),
        (lambda app: app.partition("default", "customer-*").configure(weight=2), "patterns are not supported"),
    ],
)
def test_name_that_would_be_taken_literally_is_rejected(app, action, message):
    app.ref("send", partition="customer-1", ordered_by="endpoint-1", limit=Limit("plan:1", 5)).enqueue()
    with pytest.raises(InvalidArgument, match=message):
        action(app)
    assert [info.code for info in app.store.partitions("default")] == ["!endpoint-1", "customer-1"]
    assert len(claim(app)) == 1


def test_name_of_an_order_without_its_mark_pauses_only_a_customer(app, caplog):
    app.ref("send", ordered_by="c7").enqueue()
    with pytest.raises(InvalidArgument, match="pass '!c7'"):
        app.partition("default", "c7").pause()
    app.customer("c7").pause()
    assert "pass '!c7'" in caplog.text
    app.ref("send", partition="c7").enqueue()
    assert len(claim(app)) == 1


def test_existing_name_with_an_asterisk_and_customer_named_like_its_order_are_paused(app):
    app.ref("send", partition="a*").enqueue()
    app.ref("send", partition=7, ordered_by=7).enqueue()
    app.partition("default", "!7").pause()
    for code in ("a*", "7"):
        app.partition("default", code).pause()
    app.partition("default", "!7").resume()
    assert claim(app) == []


@pytest.mark.parametrize(
    ("arguments", "exit_code", "message"),
    [
        (["partition", "pause", "default", "acme"], 0, "has no task in queue default now"),
        (["partition", "configure", "default", "acme", "--weight", "2"], 0, "applies to its future tasks"),
        (["partition", "resume", "default", "acme"], 0, "nothing was paused"),
        (["limit", "pause", "plan"], 0, "no task runs with or waits for the limit plan"),
    ],
)
def test_command_that_matches_no_task_says_so(tmp_path, arguments, exit_code, message):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url) as app:
        app.ref("send", partition="other").enqueue()
    result = CliRunner().invoke(cli, [*arguments, "--url", url])
    assert (result.exit_code, message in result.stderr) == (exit_code, True)


def test_idle_customer_is_configured_and_reset_from_a_coroutine(app):
    customer = app.partition("default", "acme")
    assert asyncio.run(customer.aconfigure(max_running=1))
    assert (customer.info().max_running, customer.info().waiting) == (1, 0)
    assert asyncio.run(customer.areset())
    assert customer.info() is None


def test_search_finds_the_tasks_of_a_customer_s_orders(tmp_path):
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        handle = app.ref("send", partition="customer-43", ordered_by="endpoint").enqueue()
        assert [task.id for task in app.tasks(search="Customer-43")] == [handle.id]


def test_held_order_is_a_warning_that_names_its_customer(app):
    @app.task(partition="acme", ordered_by="endpoint")
    def deliver() -> None:
        raise Dead("gone")

    with Sandbox(app) as sandbox:
        app.queue("default").configure(on_dead="hold")
        app.enqueue_many([deliver.message(), deliver.message()])
        sandbox.run(raise_errors=False)
        (finding,) = findings(app, "partitions")
    assert finding.level == "warning"
    assert finding.text.startswith("order !endpoint (customer acme) of queue default is stopped")


def test_doctor_warns_about_an_ordered_handler_with_tasks_in_another_queue(app):
    deliver = app.task(name="deliver", queue="webhooks", ordered_by="endpoint")(lambda: None)
    deliver.enqueue()
    assert findings(app, "orders") == []
    app.ref("deliver", ordered_by="endpoint").enqueue()
    (finding,) = findings(app, "orders")
    assert "1 unfinished task in queue default" in finding.text
    assert "taskmq queue pause webhooks" in finding.fix


def test_doctor_warns_about_a_maximum_that_another_handler_has_raised(app):
    app.ref("export", partition=Partition("acme", max_running=2)).enqueue()
    app.ref("export", partition=Partition("acme", max_running=3)).enqueue()
    assert findings(app, "max-running") == []
    app.ref("mail", partition=Partition("acme", max_running=20)).enqueue()
    (finding,) = findings(app, "max-running")
    assert finding.text.startswith("tasks of export declare max_running=3, but a task of mail has since set")
    app.partition("default", "acme").configure(max_running=30)
    assert findings(app, "max-running") == []


def test_debounced_task_keeps_its_customer(app):
    index = app.task(name="index", partition=Partition("acme", max_running=1))(lambda: None)
    with Sandbox(app) as sandbox:
        for key in "aab":
            index.using(debounce=Debounce(key, wait=1)).enqueue()
        assert sorted((task.partition[-2:], task.customer) for task in app.tasks()) == [(":a", "acme"), (":b", "acme")]
        sandbox.advance(1)
        assert len(claim(app)) == 1


@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_schedule_keeps_its_customer_and_does_not_restore_an_old_plan(app, overlap):
    digest = app.task(name="digest")(lambda: None)
    schedule = app.schedule(
        "digest", digest.using(partition=Partition("acme", 2, 1)).message(), every="1h", overlap=overlap
    )
    first_run = schedule.run()
    customer = app.partition("default", "acme")
    assert (customer.info().weight, customer.info().max_running) == (2, 1)
    app.ref("import", partition=Partition("acme", 5, 20)).enqueue()
    second_run = schedule.run()
    assert (customer.info().weight, customer.info().max_running) == (5, 20)
    assert {first_run.id, second_run.id} <= {task.id for task in app.tasks(partition="acme")}


def test_tick_does_not_restore_an_old_plan(app):
    digest = app.task(name="digest")(lambda: None)
    with Sandbox(app) as sandbox:
        app.schedule("digest", digest.using(partition=Partition("acme", max_running=1)).message(), every="1h")
        app.ref("import", partition=Partition("acme", max_running=20)).enqueue()
        app.partition("default", "acme").pause()
        sandbox.run("90m")
        info = app.partition("default", "acme").info()
    assert (info.waiting > 1, info.max_running) == (True, 20)
