"""A task that is sent by name fails without its handler's customer, order or key. Other omissions are logged once."""

import re
import time
import uuid

import pytest

from taskmq import App, Debounce, Limit, current
from taskmq._stores.base import Claim
from taskmq.testing import Sandbox
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.servers import redis_server
from tests.support.waiting import until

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
    """Run all tasks, and return the options that have failed a task or were logged."""
    with app.worker(queues=["default", "billing"], concurrency=8):
        time.sleep(12)
    assert {task.reason or task.state for task in app.tasks()} <= {"SUCCEEDED", "missing_options"}
    return re.findall(r"(?:runs without the|without its handler's) (\w+)", caplog.text)


@pytest.mark.parametrize("option", OPTIONS)
def test_omitted_option_fails_each_task_or_is_logged_once(app, caplog, option):
    declare(app, **{option: OPTIONS[option]})
    app.enqueue_many(app.ref("charge").message() for _ in range(2))
    is_required = option in ("partition", "ordered_by", "key", "debounce")
    assert reported_options(app, caplog) == [option] * (2 if is_required else 1)
    assert {task.state for task in app.tasks()} == {"FAILED" if is_required else "SUCCEEDED"}


def test_operators_retry_runs_only_that_task_of_an_order(app):
    calls = []
    app.task(name="charge", partition="acme", ordered_by="account")(lambda number: calls.append(number))
    first, second, _ = (app.ref("charge", ordered_by="account").enqueue(number) for number in range(3))
    with app.worker():
        time.sleep(5)
        app.dead_letters("default").replay(first.id)
        time.sleep(5)
    assert (calls, second.info().reason) == ([0], "missing_options")


def test_task_fails_although_a_crashed_worker_has_claimed_it_first(app, caplog):
    declare(app, key="charge-7")
    app.ref("charge").enqueue()
    assert app.store.claim(Claim(queues=["default"], limit=1, worker="crashed", lease=1_000_000)).deliveries
    time.sleep(60)
    with app.worker():
        time.sleep(120)
    assert [task.reason for task in app.tasks()] == ["missing_options"]


def test_task_of_a_sender_with_other_code_runs(app, caplog):
    with App("memory://") as earlier_app:
        app.enqueue_many([declare(earlier_app).message()])
    declare(app, **{name: OPTIONS[name] for name in ("partition", "ordered_by", "key")})
    assert reported_options(app, caplog) == []


@pytest.mark.parametrize(("declared", "passed"), [("key", "debounce"), ("debounce", "key")])
def test_key_and_debounce_replace_each_other(app, caplog, declared, passed):
    declare(app, **{declared: OPTIONS[declared]})
    app.ref("charge", **{passed: OPTIONS[passed]}).enqueue()
    assert reported_options(app, caplog) == []


def test_steps_children_and_schedules_by_name_inherit_a_customer_and_need_no_key(app, caplog):
    declare(app, key="charge-7", partition=lambda: "acme")
    charge = app.ref("charge")
    app.start(charge.step(), partition="acme")
    app.task(name="parent", partition="acme")(lambda: current().spawn("child", charge.message()).id).enqueue()
    app.schedule("nightly", charge.using(partition="acme").message(), every="10s")
    assert reported_options(app, caplog) == []
    assert len(list(app.tasks(handler="charge"))) >= 3


def test_schedule_can_be_corrected_with_none(app):
    declare(app, partition="acme")
    with app.worker():
        for options in ({}, {"partition": None}):
            app.schedule("nightly", app.ref("charge", **options).message(), every="10s")
            time.sleep(25)
    assert {task.state for task in app.tasks()} >= {"FAILED", "SUCCEEDED"}


def test_eager_mode_fails_the_task_too():
    with App("memory://", eager=True) as app:
        app.task(name="charge", key="charge-7")(lambda: None)
        assert app.ref("charge").enqueue().info().reason == "missing_options"
        assert app.ref("charge", key=None).enqueue().info().state == "SUCCEEDED"


def test_sandbox_fails_the_task_too(app):
    declare(app, key="charge-7")
    with Sandbox(app) as tasks:
        handle = app.ref("charge").enqueue()
        tasks.run(raise_errors=False)
        assert handle.info().reason == "missing_options"


@pytest.mark.parametrize("option", OPTIONS)
def test_option_that_is_applied_or_removed_on_purpose_is_not_reported(app, caplog, option):
    charge = declare(app, **{option: OPTIONS[option]})
    empty_value = {"queue": "default", "priority": 0}.get(option)
    charge.enqueue()
    charge.using(**{option: empty_value}).enqueue()
    app.ref("charge", **{option: empty_value if option in ("queue", "priority") else OPTIONS[option]}).enqueue()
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
    app.start(charge.using(key=None).step())
    assert reported_options(app, caplog) == []  # this frees the key for the child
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


@pytest.mark.parametrize(
    "store", [pytest.param("rabbitmq", marks=GROUP), pytest.param("rabbitmq-state", marks=GROUP), "redis"]
)
def test_operators_retry_runs_the_task_on_other_stores(store, tmp_path):
    url = redis_server().url() if store == "redis" else rabbitmq_server().url()
    if store == "rabbitmq-state":
        url += f"{'&' if '?' in url else '?'}state=sqlite:///{tmp_path}/state.db"
    with App(url, namespace=f"by-name-{uuid.uuid4().hex}") as app:
        calls = []
        app.task(name="charge", partition="acme")(lambda: calls.append(1))
        app.ref("charge").enqueue()
        with app.worker():
            until(lambda: app.dead_letters("default").list())
            (task,) = app.dead_letters("default").list()
            assert (task.reason, calls) == ("missing_options", [])
            app.dead_letters("default").replay(task.id)
            until(lambda: calls)


def test_late_task_expires_and_lets_its_order_continue(app):
    positions, aborted_ids = [], []
    app.task(name="show", ordered_by="van", expires="5m")(lambda minute: positions.append(minute))
    app.on("aborted")(lambda task: aborted_ids.append(task.id))
    show = app.ref("show", ordered_by="van")
    late_handles = [show.using(key=minute).enqueue(minute) for minute in range(2)]
    time.sleep(360)
    show.enqueue(6)
    with app.worker():
        time.sleep(20)
    assert [(handle.state(), handle.retry()) for handle in late_handles] == [("EXPIRED", False)] * 2
    assert (positions, sorted(aborted_ids)) == ([6], sorted(handle.id for handle in late_handles))
    assert not show.using(key=0).enqueue(0).duplicate
