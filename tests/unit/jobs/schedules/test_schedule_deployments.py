"""Schedules across deployments: blocked runs, changed definitions, declarations with arguments and name conflicts."""

import functools
import importlib.util
import pickle
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from taskmq import App, Retry, TaskState
from taskmq._jobs.schedules.schedule_options import follow_handlers
from taskmq._jobs.schedules.scheduler import decide_due
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._stores.values.scheduling import WriteSchedule
from taskmq.outcome import Ack
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.support.deployments import YEAR, deploy
from tests.support.waiting import until


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock(1_800_000_000_000_000)  # on the hour


@pytest.fixture
def store(request: pytest.FixtureRequest, clock: FakeClock, tmp_path: Path) -> Iterator[Store]:
    with closing(STORES[getattr(request, "param", "memory")](clock, tmp_path)) as store:
        yield store


def tick(store: Store, clock: FakeClock, minutes: int = 1) -> int:
    """Let minutes pass one by one and return the number of enqueued tasks."""
    fired = 0
    for _ in range(minutes):
        clock.advance(60)
        fired += decide_due(store).fired
    return fired


def findings(app: App) -> list[str]:
    return [finding.text for finding in app.doctor() if finding.check == "schedules"]


@pytest.mark.parametrize("store", ["memory", "sqlite", "redis", "redis-cluster"], indirect=True)
@pytest.mark.parametrize("overlap", ["skip", "queue"])
@pytest.mark.parametrize(("handler", "queue"), [("new", "default"), ("old", "reports")])
def test_abandoned_task_of_older_version_does_not_block(
    store: Store, clock: FakeClock, caplog: pytest.LogCaptureFixture, overlap: str, handler: str, queue: str
) -> None:
    deploy(store, overlap=overlap)
    tick(store, clock, 3)
    app = deploy(store, handler=handler, queue=queue, overlap=overlap)
    old = {task.id for task in app.tasks()}
    for _ in range(3):
        assert tick(store, clock) == 1
        (delivery,) = store.claim(Claim(queues=[queue], limit=5, worker="w", handlers=[(handler, "")])).deliveries
        store.settle(Settle(items=[Settlement(delivery, Ack(), 0)]))
    assert {task.id for task in app.tasks(state=TaskState.QUEUED)} == old
    assert all(f"no longer waits for task {task_id}" in caplog.text for task_id in old)


def test_older_task_blocks_while_it_has_a_worker(store: Store, clock: FakeClock) -> None:
    deploy(store)
    assert tick(store, clock) == 1
    deploy(store, worker="w2", handler="new")
    assert tick(store, clock) == 0
    store.claim(Claim(queues=["default"], limit=1, worker="w", lease=YEAR))
    store.forget("w")
    assert tick(store, clock) == 0


@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_long_block_is_reported(store: Store, clock: FakeClock, caplog: pytest.LogCaptureFixture, overlap: str) -> None:
    app = deploy(store, overlap=overlap)
    tick(store, clock, 3)
    first = list(app.tasks())[-1].id
    assert f"because task {first} is still QUEUED" in app.schedule("sync").info().why
    assert (findings(app), caplog.text) == ([], "")
    tick(store, clock, 30)
    (finding,) = findings(app)
    assert finding.startswith("schedule sync is blocked: skipped 3")
    assert caplog.text.count(f"schedule sync is blocked: skipped 5 runs because task {first}") == 1
    assert len(caplog.records) == 1
    tick(store, clock, 60)
    assert len(caplog.records) == 2
    store.cancel([first])
    assert (findings(app), app.schedule("sync").info().block, tick(store, clock)) == ([], None, 1)


def test_first_skipped_run_of_hourly_schedule_is_reported(store: Store, clock: FakeClock) -> None:
    app = deploy(store, cron="0 * * * *")
    assert tick(store, clock, 120) == 1
    assert "skipped 1 run because" in findings(app)[0]


@pytest.mark.parametrize(
    ("change", "fired"),
    [
        ({"args": (1,)}, 1),
        ({"handler": "new", "queue": "reports"}, 1),
        ({"misfire": "all"}, 3),
        ({"misfire": "skip"}, 0),
        ({"cron": "@hourly", "tz": "Etc/UTC"}, 1),
        ({"cron": "0,5 * * * *"}, 0),
    ],
)
def test_misfire_applies_across_deployment_with_same_times(
    store: Store, clock: FakeClock, change: dict[str, Any], fired: int
) -> None:
    deploy(store, cron="0 * * * *")
    store.forget("w")
    clock.advance(3 * 3600 + 600)
    deploy(store, **{"cron": "0 * * * *", **change})
    assert decide_due(store).fired == fired


def test_schedule_name_used_by_two_apps_is_reported(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    deploy(store, worker="w1", handler="shop.clean")
    app = deploy(store, worker="w2", handler="blog.clean")
    (finding,) = findings(app)
    assert "blog.clean in queue default (version 2, worker w2 on h) runs instead of shop.clean in" in finding
    assert finding in caplog.text
    store.forget("w1")
    assert findings(app) == []


def test_declared_schedules_pass_arguments() -> None:
    app = App("memory://")

    @app.every("1h", name="de", args=("de",))
    @app.cron("@daily", name="pl", kwargs={"shop": "pl", "full": True})
    def poll(shop: str, full: bool = False) -> str:
        return f"{shop} {full}"

    with Sandbox(app):
        assert [app.schedule(name).run().result() for name in ("de", "pl")] == ["de False", "pl True"]


def passthrough(function: Callable[[], Any]) -> Callable[[], Any]:
    return functools.wraps(function)(lambda: function())


@pytest.mark.parametrize("between", [lambda function: function, passthrough])
@pytest.mark.parametrize("name", [{}, {"name": "bill"}])
def test_task_decorator_works_above_and_below_cron(between: Callable[..., Any], name: dict[str, Any]) -> None:
    async def bill() -> int:
        return 1

    options = {"queue": "reports", "priority": 7, "retry": Retry(max_attempts=1), **name}
    above, below = App("memory://"), App("memory://")
    task = above.task(**options)(between(above.every("1h", name="other")(above.cron("@daily")(bill))))
    below.every("1h", name="other")(below.cron("@daily")(below.task(**options)(bill)))
    assert {key: define() for key, define in above.declared.items()} == {
        key: define() for key, define in below.declared.items()
    }
    assert set(above.handlers.values()) == {task}
    assert App("memory://").task(bill).name in above.handlers
    assert ("taskmq.task.bill" in above.handlers) == (not name)
    with Sandbox(above):
        assert above.schedule("other").run().result() == 1


def test_schedule_keeps_task_options_below_another_decorator() -> None:
    app = App("memory://")

    @app.cron("@daily", name="daily")
    @passthrough
    @app.task(name="bill", queue="reports", priority=7, retry=Retry(max_attempts=1))
    def bill() -> int:
        return 1

    with Sandbox(app):
        handle = app.schedule("daily").run()
        info = handle.info()
        assert (info.queue, info.priority, info.max_attempts, handle.result()) == ("reports", 7, 1, 1)


def test_doctor_reports_schedule_call_removed_from_module(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/q.db?synchronous=off"
    with App(url) as old, App(url) as new:
        poll, _ = (app.task(name="poll")(lambda: None) for app in (old, new))
        source = tmp_path / "shop.py"
        source.write_text('app.schedule("poll-de", poll.message(), every="1h")')
        spec: Any = importlib.util.spec_from_file_location("shop", source)
        module = importlib.util.module_from_spec(spec)
        vars(module).update(app=old, poll=poll)
        spec.loader.exec_module(module)
        exec('app.schedule("at-run-time", poll.message(), every="1h")', {"app": old, "poll": poll})
        with old.worker(concurrency=1):
            until(lambda: '"created_on_import"' in old.store.schedules(["poll-de"])[0].state)
            assert findings(old) == []
        with new.worker(concurrency=1):
            until(new.store.workers)
            (finding,) = findings(new)
    assert finding.startswith("schedule poll-de still runs")


def test_state_written_by_earlier_release_is_read(store: Store, clock: FakeClock) -> None:
    deploy(store)
    keeper = store
    (row,) = keeper.schedules()
    earlier = msgspec.structs.replace(row, state=f'{{"at":{clock.now()},"version":1,"declared":true}}')
    assert keeper.write_schedules([WriteSchedule(name=row.name, seen=row.revision, row=earlier)]) == [True]
    assert tick(store, clock) == 1


@pytest.mark.parametrize("store", ["memory", "sqlite", "redis"], indirect=True)
def test_schedule_keeps_the_options_that_its_call_has_named(store):
    def deploy_report(**options):
        app = App("memory://")
        app._store = store
        return app, app.task(name="report", **options)(lambda: None)

    options = {"queue": "old", "priority": 2, "retry": Retry(max_attempts=5)}
    app, report = deploy_report(**options)
    app.schedule("named", report.using(**options).message(), every=60)
    app.schedule("unnamed", report.message(), every=60)
    app.schedule("named-later", report.message(), every=60)
    app.schedule("named-later", report.using(queue="old").message(), every=60)

    app, _ = deploy_report(queue="new", priority=3)
    follow_handlers(store, app.handlers)

    tasks = {name: app.schedule(name).info().version.definition.task for name in ("named", "unnamed", "named-later")}
    assert {name: (task.queue, task.priority, task.max_attempts) for name, task in tasks.items()} == {
        "named": ("old", 2, 5),
        "unnamed": ("new", 3, 50),
        "named-later": ("old", 3, 50),
    }


def test_message_with_named_options_equals_its_copies():
    message = App("memory://").ref("report", queue="old").message()
    copies = [pickle.loads(pickle.dumps(message)), msgspec.json.decode(msgspec.json.encode(message), type=Message)]
    assert copies == [message, message]
    assert len({message, *copies}) == 1
