"""What ``doctor`` lists for a Celery app, what a worker rejects, and how schedules are translated."""

import importlib
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery import Task, bootsteps, schedules
from celery.beat import BeatLazyFunc
from kombu.common import Broadcast

from taskmq import ConfigError
from taskmq.celery import app_for
from taskmq.celery.worker import load
from taskmq.testing import Sandbox
from tests.support.waiting import until
from tests.unit.celery.project import define


class Probe(bootsteps.StartStopStep):  # type: ignore[misc]
    pass


class Sunrise(schedules.BaseSchedule):  # type: ignore[misc]
    pass


def setting(**values: Any) -> Callable[[Any], object]:
    return lambda app: app.conf.update(values)


def task(**options: Any) -> Callable[[Any], object]:
    return lambda app: define(app, "job", lambda: None, **options)


REJECTED = {
    "worker_pool is gevent: remove": setting(worker_pool="gevent"),
    "task_protocol is 1: set task_protocol = 2": setting(task_protocol=1),
    "rpc:// sends results through the broker: use": lambda app: (
        setattr(app, "backend_cls", None) or app.conf.update(result_backend="rpc://")
    ),
    "consumer or pool do not run: Probe": lambda app: app.steps["consumer"].add(Probe),
    "custom Request is not used: job": task(Request="proj:Request"),
    "custom Strategy is not used: job": task(Strategy="proj:strategy"),
    "priorities of job mean: set taskmq_priorities": lambda app: (
        task()(app) and setattr(app.tasks["job"], "priority", 3)
    ),
    "job has rate_limit '1/week'": task(rate_limit="1/week"),
    "everyone is bound to the fanout exchange": setting(task_queues=[Broadcast("everyone")]),
    "entry 'dawn': its schedule is a Sunrise.* taskmq_beat = False": setting(
        beat_schedule={"dawn": {"task": "job", "schedule": Sunrise()}}
    ),
    "beat_scheduler .*Probe cannot run": setting(beat_scheduler=f"{__name__}:Probe"),
}


@pytest.mark.parametrize("message", REJECTED)
def test_unsupported_setting_is_a_doctor_error_and_stops_the_worker(app: Any, message: str) -> None:
    REJECTED[message](app)
    with pytest.raises(ConfigError, match=message):
        load(app).worker()
    assert load(app).doctor()[0].level == "error"


@pytest.mark.parametrize(
    ("pool", "expected"),
    [("prefork", ("processes", 3, 7)), ("threads", ("threads", 3, None)), ("solo", ("solo", 1, None))],
)
def test_worker_takes_its_defaults_from_celerys_settings(app: Any, pool: str, expected: tuple[Any, ...]) -> None:
    app.conf.update(worker_pool=pool, worker_max_tasks_per_child=7, task_routes={"job": {"queue": "routed"}})
    task()(app)
    options = load(app).worker().options
    assert (options.pool, options.concurrency, options.max_tasks) == expected
    assert options.queues == ("celery",)


@pytest.mark.parametrize(("pool", "is_reported"), [("prefork", False), ("threads", False), ("aio:Pool", True)])
def test_doctor_reports_a_custom_pool(app, pool, is_reported):
    app.conf.worker_pool = pool
    (extension,) = load(app)._extensions
    assert any(pool in finding.text for finding in extension.findings()) == is_reported


def test_soft_time_limit_is_rejected_in_a_thread_pool(app: Any) -> None:
    task(soft_time_limit=5)(app)
    with pytest.raises(ConfigError, match=r"job, but pool threads .* use pool processes"):
        load(app).worker().start()


def test_doctor_lists_differences_before_the_move_without_opening_a_store(app: Any) -> None:
    app.conf.update(broker_url="memory://", worker_send_task_events=True)
    task(rate_limit="1/s")(app)
    levels = {finding.check: finding.level for finding in load(app).doctor()}
    assert levels == dict.fromkeys(
        ("celery broker", "celery events", "celery rate_limit", "celery shutdown"), "warning"
    )
    assert app_for(app)._store is None
    with pytest.raises(ConfigError, match='set broker_url = "taskmq://"'):
        load(app).worker()


def test_interval_entry_enqueues_one_task_for_each_tick(app: Any) -> None:
    runs: list[tuple[str, str]] = []
    greet = define(app, "greet", lambda self, text: runs.append((self.request.id, text)), bind=True)
    app.add_periodic_task(1.0, greet.s("hi"), expires=60)
    with load(app).worker():
        until(lambda: len(runs) >= 2)
    assert len(dict(runs)) == len(runs)
    assert app.AsyncResult(runs[0][0]).state == "SUCCESS"
    assert {task.args[0] for task in app_for(app).tasks(handler="greet")} == {"hi"}


def test_crontab_entries_follow_celerys_rules(app: Any) -> None:
    runs: list[str] = []

    class Marking(Task):  # type: ignore[misc]
        def apply_async(self, args: Any, *more_args: Any, **options: Any) -> Any:
            return super().apply_async([f"marked {args[0]}"], *more_args, **options)

    define(app, "note", lambda text: runs.append(text))
    define(app, "marked", lambda text: runs.append(text), base=Marking)
    monday = schedules.crontab("0", "9", "mon", "1-7")
    app.conf.timezone = "Europe/Warsaw"
    app.conf.beat_schedule = {
        "first Monday of the month": {"task": "note", "schedule": monday, "args": [BeatLazyFunc(str, "monday")]},
        "weekend": {"task": "note", "schedule": schedules.crontab("0,1,2,30", "3", "sat,sun"), "args": ["weekend"]},
        "override": {"task": "marked", "schedule": timedelta(days=7), "args": ["weekly"]},
    }
    loaded = load(app)
    trigger = loaded.declared["weekend"]().trigger
    assert (trigger.expression, trigger.zone) == ("0-2,30 3 * * 0,6", "Europe/Warsaw")  # type: ignore[union-attr]
    now = datetime.now(UTC)
    first = (now.replace(day=1, hour=5) + timedelta(days=63)).replace(day=1)
    with Sandbox(loaded) as sandbox:
        sandbox.run(first - now)
        runs.clear()
        sandbox.run("14d")
    assert [runs.count(text) for text in ("monday", "weekend", "marked weekly")] == [1, 16, 2]


def test_entry_that_celery_sends_expires_while_no_worker_runs(app):
    define(app, "note", lambda text: None)
    entry = {"task": "note", "schedule": 60, "args": [BeatLazyFunc(str, "tick")], "options": {"expires": 30}}
    app.conf.beat_schedule = {"lazy": entry}
    assert load(app).declared["lazy"]().task.expires.us == 30_000_000


def test_expiry_of_an_entry_counts_from_its_tick(app):
    requests = []
    define(app, "report", lambda self: requests.append(self.request), bind=True, expires=7200)
    app.conf.beat_schedule = {"reports": {"task": "report", "schedule": 60, "options": {"countdown": 5}}}
    with Sandbox(load(app)) as sandbox:
        sandbox.run("3m")
    first, second, *_ = (datetime.fromisoformat(request.expires) for request in requests)
    assert (first.second, first.microsecond, second - first) == (0, 0, timedelta(minutes=1))


@pytest.mark.parametrize(("options", "expected_runs"), [({"expires": 3600}, 5), ({"expires": 120}, 2), ({}, 1)])
def test_missed_times_run_until_they_expire(app, options, expected_runs):
    expiries = []
    define(app, "report", lambda self: expiries.append(self.request.expires), bind=True)
    app.conf.beat_schedule = {"reports": {"task": "report", "schedule": 60, "options": options}}
    with Sandbox(load(app)) as sandbox:
        sandbox.run("1s")
        expiries.clear()
        sandbox.advance("5m")
        sandbox.run()
    assert len(expiries) == len(set(expiries)) == expected_runs


def test_tick_that_runs_twice_sends_its_task_once(app):
    define(app, "report", lambda: None)
    app.conf.beat_schedule = {"reports": {"task": "report", "schedule": 86400}}
    loaded = load(app)
    tick = loaded.handlers["celery.beat"]
    send = tick.function
    tick.function = lambda name: [send(name) for _ in range(2)]
    handle = tick.enqueue("reports")
    with loaded.worker():
        handle.result(30)
    assert len(list(loaded.tasks(handler="report"))) == 1


def test_doctor_names_code_that_tests_the_scheme_of_the_broker(app, tmp_path, monkeypatch):
    source = 'BROKER_URL = "taskmq://"\nPRIORITY = 9 if BROKER_URL.startswith("redis") else 0\n'
    (tmp_path / "ticket_settings.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("ticket_settings")
    try:
        assert any("ticket_settings may choose settings" in finding.text for finding in load(app).doctor())
    finally:
        del sys.modules["ticket_settings"]
