"""A worker warns once for each option that a handler declares and a task lacks."""

from __future__ import annotations

import re
import time

import pytest

from taskmq import App, Debounce, Limit, current

pytestmark = pytest.mark.simulated

OPTIONS = {
    "queue": "billing",
    "priority": 5,
    "partition": "acme",
    "ordered_by": "account",
    "key": "charge-7",
    "debounce": Debounce("7", wait="1s"),
    "expires": "1h",
    "retention": "30d",
}


@pytest.fixture(params=["memory", "sqlite"])
def app(request, tmp_path):
    with App("memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/tasks.db") as app:
        yield app


def declare(app, **options):
    return app.task(name="charge", **options)(lambda: time.sleep(2))


def reported_options(app, caplog):
    with app.worker(queues=["default", "billing"], concurrency=8):
        time.sleep(12)
        findings = "\n".join(finding.text for finding in app.doctor())
    assert {task.state for task in app.tasks()} == {"SUCCEEDED"}
    options = re.findall(r"runs without the (\w+) that its handler charge declares", caplog.text)
    assert re.findall(r"tasks of charge have run without the (\w+)", findings) == options
    return options


@pytest.mark.parametrize("is_older_than_worker", [True, False])
def test_missing_queue_is_a_finding_unless_the_handler_may_have_moved(app, caplog, is_older_than_worker):
    declare(app, queue="billing")
    app.ref("charge").enqueue()
    time.sleep(5)
    with app.worker(queues=["default", "billing"]):
        time.sleep(5)
        if not is_older_than_worker:
            app.ref("charge").enqueue()
        time.sleep(12)
        findings = "\n".join(finding.text for finding in app.doctor())
    assert caplog.text.count("runs without the queue") == 1
    assert ("have run without the queue" in findings) != is_older_than_worker


@pytest.mark.parametrize("option", OPTIONS)
def test_option_that_a_sender_by_name_omits_is_reported_once(app, caplog, option):
    declare(app, **{option: OPTIONS[option]})
    app.enqueue_many(app.ref("charge").message() for _ in range(2))
    assert reported_options(app, caplog) == [option]


@pytest.mark.parametrize("option", OPTIONS)
def test_option_that_is_applied_or_removed_on_purpose_is_not_reported(app, caplog, option):
    charge = declare(app, **{option: OPTIONS[option]})
    empty_value = {"queue": "default", "priority": 0}.get(option)
    charge.enqueue()
    charge.using(**{option: empty_value}).enqueue()
    app.ref("charge", **{option: None if empty_value is None else OPTIONS[option]}).enqueue()
    assert reported_options(app, caplog) == []


@pytest.mark.parametrize("option", ["partition", "ordered_by", "key"])
def test_function_may_return_none(app, caplog, option):
    declare(app, **{"partition": lambda: "acme", "ordered_by": lambda: "account", option: lambda: None}).enqueue()
    assert reported_options(app, caplog) == []


@pytest.mark.parametrize(("passed", "missing"), [("partition", "ordered_by"), ("ordered_by", "partition")])
def test_customer_and_order_are_compared_separately(app, caplog, passed, missing):
    declare(app, partition=lambda: "acme", ordered_by=lambda: "account")
    app.ref("charge", **{passed: OPTIONS[passed]}).enqueue()
    assert reported_options(app, caplog) == [missing]


@pytest.mark.parametrize("key_until", ["started", "finished"])
def test_steps_children_and_tasks_with_released_keys_need_no_key(app, caplog, key_until):
    charge = declare(app, key="charge-7", key_until=key_until, expires="1h")
    charge.enqueue()
    app.start(charge.step())
    app.task(name="parent")(lambda: current().result(current().spawn("child", charge.message()))).enqueue()
    assert reported_options(app, caplog) == []


def test_removed_option_is_not_content_of_a_key(app):
    charge = app.ref("charge")
    assert charge.using(expires=None).message().digest() == charge.message().digest()
    first = app.start(charge.step(), key="run")
    assert app.start(charge.using(expires=None).step(), key="run").id == first.id


@pytest.mark.parametrize("limit", [Limit("bank", 5), lambda: Limit("bank", 5)])
def test_call_is_a_duplicate_after_the_worker_has_added_the_limit(app, caplog, limit):
    charge = declare(app, limit=limit)
    first = app.ref("charge", key="charge-7").enqueue()
    assert reported_options(app, caplog) == []
    assert charge.using(key="charge-7").enqueue().id == first.id


def test_one_task_without_a_partition_is_found_among_many(app, caplog):
    charge = app.task(name="charge", partition="acme", priority=5)(lambda: None)
    app.enqueue_many(charge.message() for _ in range(60))
    app.ref("charge", priority=1).enqueue()
    assert reported_options(app, caplog) == ["partition"]
