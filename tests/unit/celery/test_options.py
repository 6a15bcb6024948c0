"""Customers, orders and the other options of taskmq in Celery's decorators, chains, fan-outs and schedules."""

import logging
import time
from datetime import timedelta
from typing import Any

import pytest
from celery import Celery, Task, chord, group, schedules, shared_task
from msgspec.structs import replace

from taskmq import App, Debounce, InvalidArgument, Limit, Partition, TaskState, current
from taskmq.celery import app_for, broker
from taskmq.celery.worker import load
from taskmq.errors import TransportUnavailable
from tests.support.waiting import until
from tests.unit.celery.project import define


def get(result: Any) -> Any:
    return result.get(timeout=30, interval=0.01)


def positions(app: Any, handler: str) -> list[tuple[str | None, str | None]]:
    return [(task.customer, task.partition) for task in app_for(app).tasks(handler=handler)]


def test_fan_out_inherits_the_customer(app):
    row = define(app, "row", lambda: None)
    fan_out = define(app, "fan_out", lambda: row.delay() and None)
    with load(app).worker():
        get(fan_out.apply_async(partition="acme"))
    assert positions(app, "row") == [(None, "acme")]


def test_decorator_without_a_partition_stops_the_inheritance(app):
    row = define(app, "row", lambda: None, partition=None)
    fan_out = define(app, "fan_out", lambda: row.delay() and row.apply_async(partition="bolt") and None)
    with load(app).worker():
        get(fan_out.apply_async(partition="acme"))
    assert set(positions(app, "row")) == {(None, None), (None, "bolt")}


def test_every_task_of_a_chain_gets_its_customer_and_order(app):
    step, last = define(app, "step", lambda *_: 1), define(app, "last", lambda *_: 2)
    canvas = step.s() | step.s() | chord(group(step.s(), step.s()), step.s()) | last.s().set(ordered_by="own")
    with load(app).worker():
        assert get(canvas.apply_async(partition=Partition("acme", weight=2), ordered_by="account")) == 2
    assert positions(app, "step") == [("acme", "!account")] * 5
    assert positions(app, "last") == [("acme", "!own")]


def test_later_task_of_a_chain_takes_a_timedelta(app):
    step = define(app, "step", lambda *_: 1)
    with load(app).worker():
        assert get((step.s() | step.s().set(key="k", key_ttl=timedelta(hours=1))).delay()) == 1


def test_call_keeps_a_failed_task_for_its_own_time(app):
    fail = define(app, "fail", lambda: 1 / 0)
    fail.apply_async(retention=0, failed_retention=timedelta(hours=1))
    load(app).run_worker(burst=True)
    assert [task.delete_at - task.finished_at for task in load(app).tasks(state="failed")] == [3600e6]


def test_decorator_declares_options_that_a_call_replaces_also_for_its_retry(app):
    @app.task(bind=True, name="sync", partition="shop", ordered_by=lambda account: account, limit=Limit("erp", 2))
    def sync(self, number, account="main"):
        if not self.request.retries:
            raise self.retry(countdown=0)

    results = [sync.delay(1), sync.delay(2, account=7), sync.apply_async([3], partition=None, ordered_by="call")]
    with load(app).worker():
        for result in results:
            get(result)
    assert sorted(positions(app, "sync"), key=str) == [("shop", "!7"), ("shop", "!main"), (None, "!call")]
    assert {task.limit for task in app_for(app).tasks()} == {Limit("erp", 2)}


def test_option_function_that_does_not_match_its_task_is_rejected(app):
    task = define(app, "sync", lambda account: None, ordered_by=lambda order: order)
    with pytest.raises(InvalidArgument, match="takes order, which is not a parameter"):
        task.delay(1)


def test_own_attributes_of_a_task_are_reported_and_not_applied(app):
    task = define(app, "export", lambda: None, key="report", limit=100)
    assert task.delay().id != task.delay().id
    assert any("option key in the decorator of export" in finding.text for finding in load(app).doctor())


def test_limit_that_replaces_a_rate_limit_is_rejected(app):
    task = define(app, "limited", lambda: None, rate_limit="30/m")
    with pytest.raises(InvalidArgument, match="pass partition=customer"):
        task.apply_async(limit=Limit("user:7", 2))


def test_caller_can_send_a_message_above_max_payload(app):
    task = define(app, "measure", lambda text: len(text))
    with load(app).worker():
        assert get(task.delay("x" * 2_000_000)) == 2_000_000


@pytest.mark.simulated
@pytest.mark.parametrize(("grace", "state"), [(None, TaskState.SUCCEEDED), (5, TaskState.QUEUED)])
def test_shutdown_waits_for_a_task_with_acks_late_unless_a_grace_period_is_set(app, grace, state):
    result = define(app, "newsletter", lambda: time.sleep(100), acks_late=True).delay()
    with load(app).worker(grace=grace):
        time.sleep(1)
    assert app_for(app).get(result.id).state is state
    time.sleep(100)


def test_native_handler_has_the_default_priority_of_celerys_tasks_and_keeps_its_keys(app):
    app.conf.taskmq_priorities = "redis"
    celery_id = define(app, "thumbnail", lambda: None).delay().id
    receipt = app_for(app).task(name="receipt")(lambda: None)
    assert receipt.enqueue().info().priority == app_for(app).get(celery_id).priority
    keyed = receipt.using(key="order-7")
    (old,) = app_for(app).enqueue_many([replace(keyed.message(), priority=0)])
    assert keyed.enqueue().id == old.id


def test_chain_continues_after_an_outage_of_the_store(app, monkeypatch):
    ship, refund = define(app, "ship", lambda _: "shipped"), define(app, "refund", lambda *_: None)
    result = (define(app, "charge", lambda: 1).s() | ship.s()).on_error(refund.s()).delay()
    store, failures = app_for(app).store, [TransportUnavailable("the store is down")] * 3
    publish = store.enqueue

    def publish_after_outage(params: Any) -> Any:
        if failures:
            raise failures.pop()
        return publish(params)

    monkeypatch.setattr(store, "enqueue", publish_after_outage)
    monkeypatch.setattr(broker, "RESEND_INTERVAL", 0.01)
    with load(app).worker():
        assert get(result) == "shipped"
    assert (failures, result.parent.state) == ([], "SUCCESS")


def test_traceback_of_a_failure_is_logged_once(app, caplog):
    result = define(app, "divide", lambda: 1 / 0).delay()
    with caplog.at_level(logging.INFO), load(app).worker():
        until(lambda: app_for(app).get(result.id).state is TaskState.FAILED)
    assert len([record for record in caplog.records if record.exc_info]) == 1


def test_projects_with_the_same_entry_name_keep_their_own_schedules_across_restarts(app, monkeypatch, tmp_path):
    monkeypatch.setenv("TASKMQ_URL", f"sqlite:///{tmp_path}/tasks.db")

    def start(project: str) -> list[str]:
        with Celery(project, broker="taskmq://", set_as_current=False) as celery_app:
            entry = {"task": f"{project}.cleanup", "schedule": 3600}
            celery_app.conf.update(task_default_queue=project, worker_pool="solo", beat_schedule={"cleanup": entry})
            with load(celery_app) as loaded, loaded.worker() as worker:
                worker.drain()
                return list(loaded.declared)

    names = [start(project) for project in ("orders", "billing", "billing", "orders")]
    assert names == [["cleanup"], ["cleanup:billing"], ["cleanup:billing"], ["cleanup"]]
    with App() as store_app:
        assert [store_app.schedule(name).info().version.number for name in ("cleanup", "cleanup:billing")] == [1, 1]


def test_listing_shows_the_weekday_of_a_crontab_with_a_day_of_the_month(app):
    app.conf.beat_schedule = {"first": {"task": "note", "schedule": schedules.crontab("0", "9", "mon", "1-7")}}
    native_app = load(app)
    assert native_app.declared["first"]()._weekday_note == ", only on Mon"
    with native_app.worker():
        starts = native_app.schedule("first").next(12)
        next_at = native_app.schedule("first").info().next_at
    assert {(start.isoweekday(), start.day <= 7) for start in starts} == {(1, True)}
    assert next_at == starts[0].timestamp() * 1e6


@pytest.mark.parametrize("is_shared", [False, True])
def test_send_task_applies_the_options_of_an_imported_task_without_finalizing_the_app(app, is_shared):
    app.set_current()
    app.send_task("before_the_import")
    decorator = shared_task if is_shared else app.task

    @decorator(name="deposit", partition="acme", ordered_by=lambda account: account)
    def deposit(account): ...

    app.send_task("deposit", ["a"])
    assert not app.finalized
    assert positions(app, "deposit") == [("acme", "!a")]
    app.finalize()
    assert app.tasks["deposit"].partition == "acme"


def test_task_without_options_gets_settings_that_change_after_send_task(app):
    @app.task(name="plain", shared=False)
    def plain(): ...

    app.send_task("plain")
    app.conf.task_acks_late = True
    assert plain.acks_late


def test_sender_without_the_task_must_pass_its_customer_and_order(app, caplog):
    omitted = app.send_task("deposit", ["a"], partition="acme")
    removed = [app.send_task("deposit", ["a"], partition=None, ordered_by=None) for _ in range(2)]
    options = {"partition": "acme", "ordered_by": lambda account: account, "limit": lambda account: Limit(account, 1)}
    define(app, "deposit", lambda account: account, **options)
    with load(app).worker():
        assert [get(result) for result in removed] == ["a", "a"]
        with pytest.raises(InvalidArgument, match="without its handler's ordered_by: pass a value or None"):
            get(omitted)
    assert caplog.text.count("runs without the limit that") == 1


@pytest.mark.parametrize("option", ["key", "debounce"])
def test_send_task_can_remove_the_key_of_a_native_handler(app, option):
    native = load(app)
    value = {"key": "k", "debounce": Debounce("k", wait=1)}[option]
    native.task(name="native", queue="celery", **{option: value})(lambda number: None)
    app.send_task("native", [1])
    app.send_task("native", [2], **{option: None})
    with native.worker() as worker:
        assert worker.drain(60)
    assert {task.args[0]: task.reason for task in native.tasks()} == {1: "missing_options", 2: None}


def test_replacement_keeps_the_order_and_customer_unless_it_removes_the_order(app):
    apply_event = define(app, "apply_event", lambda: [current().partition, current().customer])

    @app.task(bind=True, name="dispatch_event")
    def dispatch(self, options):
        return self.replace(apply_event.si().set(**options))

    with load(app).worker():
        assert get(dispatch.apply_async([{}], ordered_by="account", partition="acme")) == ["!account", "acme"]
        assert get(dispatch.apply_async([{"ordered_by": None}], ordered_by="account", partition="acme")) == ["acme"] * 2


def test_limit_beside_a_rate_limit_is_rejected(app):
    bill = define(app, "bill", lambda: None, rate_limit="10/m")
    load(app)
    with pytest.raises(InvalidArgument, match="bill has a rate_limit and the option limit"):
        bill.apply_async(limit=Limit("provider", 2))
    assert not list(load(app).tasks())


def test_doctor_names_options_of_a_base_class_and_unknown_keys_of_a_beat_entry(app):
    define(app, "bill", lambda: None, base=type("TenantTask", (Task,), {"partition": "acme"}))
    app.conf.beat_schedule = {"billing": {"task": "bill", "schedule": 60, "args": (), "tenant_schemas": ["acme"]}}
    texts = "\n".join(finding.text for finding in load(app).doctor())
    assert "attribute partition of the class or base class of bill" in texts
    assert "scheduler rejects tenant_schemas" in texts


def test_task_whose_function_returns_no_customer_inherits_one(app, monkeypatch, caplog):
    row = define(app, "row", lambda owner: None, partition=lambda owner: owner)
    fan_out = define(app, "fan_out", lambda: row.delay(None) and None)
    with load(app).worker():
        get(row.delay(None))
        get(fan_out.apply_async(partition="acme"))
    assert set(positions(app, "row")) == {(None, None), (None, "acme")}
    assert "runs without" not in caplog.text


def test_retry_ignores_an_option_that_is_none(app):
    @app.task(bind=True, name="flaky")
    def flaky(self):
        return self.request.retries or self.retry(countdown=0, key_until=None)

    with load(app).worker():
        assert get(flaky.delay()) == 1
