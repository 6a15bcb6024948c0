"""A paused handler starts no task, and its tasks lose nothing and delay no other handler (model.md §8)."""

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from click.testing import CliRunner

from taskmq import App, ConfigError, InvalidArgument, Limit, TaskState, current
from taskmq._stores.base import Claim, Settle, Settlement, Wait, WorkerInfo
from taskmq._stores.redis.store import RedisStore
from taskmq._stores.sql.statements.queue_ranking import QueueRanker
from taskmq.cli.main import cli
from taskmq.metrics import of_store
from taskmq.outcome import Ack, Retry
from taskmq.testing import Sandbox
from tests.stores.factories import URLS, WITH_CLUSTER
from tests.support.waiting import until

WORKER = WorkerInfo(
    id="new-1", host="h", pid=1, queues=["default"], pool="solo", concurrency=1, version="3.0.0", started_at=0
)
HOUR = 3_600_000_000

on_shared_stores = pytest.mark.parametrize("url", ["sqlite", "redis", "redis-cluster"], indirect=True)
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture(params=WITH_CLUSTER)
def url(request, tmp_path):
    return URLS[request.param](tmp_path)


@pytest.fixture
def app(url):
    with App(url) as app:
        app.task(name="shop.broken")(lambda: None)
        app.task(name="shop.healthy")(lambda: None)
        yield app


def enqueue(app, handler, count=1, **options):
    messages = [app.handlers[f"shop.{handler}"].using(**options).message() for _ in range(count)]
    return [handle.id for handle in app.enqueue_many(messages)]


def claim(app, *queues, limit=500):
    deliveries = []
    for _ in range(50):
        claimed = app.store.claim(Claim(queues=queues or ["default"], limit=limit, worker="w", runs=False))
        deliveries += claimed.deliveries
        if not claimed.more and (deliveries or not has_work(app, *queues)):
            return deliveries
    raise AssertionError("the store keeps asking for another claim")


def work_off(app, *queues):
    task_ids = []
    while deliveries := claim(app, *queues):
        assert {delivery.attempt for delivery in deliveries} == {1}
        app.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))
        task_ids += [delivery.id for delivery in deliveries]
    return task_ids


def has_work(app, *queues):
    return app.store.wait(Wait(queues=queues or ["default"], timeout=0))


def test_other_handlers_pass_and_orders_keep_their_sequence(app):
    plain_ids = enqueue(app, "broken", 2)
    other_version = msgspec.structs.replace(app.handlers["shop.broken"].message(), version="v2")
    plain_ids += [handle.id for handle in app.enqueue_many([other_version])]
    customer_ids = enqueue(app, "broken", 130, partition="acme")
    order_ids = [
        task_id
        for handler in ("broken", "healthy", "broken")
        for task_id in enqueue(app, handler, partition="acme", ordered_by="cart")
    ]
    app.handler("shop.broken").pause()
    healthy_ids = enqueue(app, "healthy") + enqueue(app, "healthy", partition="acme")
    healthy_ids += enqueue(app, "healthy", partition="acme", ordered_by="other cart")
    assert sorted(work_off(app)) == sorted(healthy_ids)
    assert not has_work(app)
    assert app.handler("shop.broken").info() == ("shop.broken", True, 135, 0)
    for task_id in (plain_ids[0], customer_ids[0], order_ids[0]):
        assert app.why(task_id).startswith("its handler shop.broken is paused; to resume the handler: taskmq handler")
    assert "that task's handler shop.broken is paused" in app.why(order_ids[1])
    app.handler("shop.broken").resume()
    assert has_work(app)
    started_ids = work_off(app)
    assert sorted(started_ids) == sorted(plain_ids + customer_ids + order_ids)
    assert [task_id for task_id in started_ids if task_id in order_ids] == order_ids


def test_resume_ends_the_wait_for_tasks_that_were_set_aside(app):
    app.handler("shop.broken").pause()
    enqueue(app, "broken", partition="acme")
    assert has_work(app)  # the task may hide others
    assert (claim(app), has_work(app)) == ([], False)
    app.handler("shop.broken").resume()
    assert has_work(app)


def test_claimed_task_continues_and_its_retry_waits(app):
    (task_id,) = enqueue(app, "broken", partition="acme")
    (delivery,) = claim(app)
    app.handler("shop.broken").pause()
    assert app.handler("shop.broken").info() == ("shop.broken", True, 0, 1)
    assert app.store.settle(Settle(items=[Settlement(delivery, Retry(0, "E: boom"))])) == [True]
    assert claim(app) == []
    app.handler("shop.broken").resume()
    assert [(task.id, task.attempt) for task in claim(app)] == [(task_id, 2)]


@pytest.mark.parametrize("many", [1, 50])
def test_pause_covers_busy_later_and_recreated_queues(app, many, monkeypatch):
    monkeypatch.setattr(RedisStore, "many", many)
    monkeypatch.setattr(QueueRanker, "many", many)
    queues = [f"q{number}" for number in range(12)]
    for _ in range(6):  # the stores learn that these queues are simple
        for queue in queues[:2]:
            enqueue(app, "broken", queue=queue)
        assert len(work_off(app, *queues[:2]) + work_off(app, "q0")) == 2
    app.handler("shop.broken").pause()
    app.queue("q1").delete()
    for queue in queues:
        enqueue(app, "broken", 2, queue=queue, priority=5)
    assert claim(app, "q0") == []
    healthy_ids = enqueue(app, "healthy", queue="q9")
    assert [task.id for task in claim(app, *queues, limit=1)] == healthy_ids
    assert not has_work(app, *queues)
    app.handler("shop.broken").resume()
    assert len(work_off(app, *queues)) == 24


@pytest.mark.parametrize("partition", [None, "acme"])
def test_shared_limit_is_left_to_the_other_handler(app, partition):
    options = {"limit": Limit("provider", 1), "partition": partition}
    enqueue(app, "healthy", **options)
    (delivery,) = claim(app)
    broken_ids, healthy_ids = enqueue(app, "broken", 5, **options), enqueue(app, "healthy", 5, **options)
    assert claim(app) == []
    app.handler("shop.broken").pause()
    app.store.settle(Settle(items=[Settlement(delivery, Ack())]))
    assert work_off(app) == healthy_ids
    assert not has_work(app)
    app.handler("shop.broken").resume()
    assert sorted(work_off(app)) == broken_ids


def test_expiry_applies_during_the_pause(app):
    app.handler("shop.broken").pause()
    (task_id,) = enqueue(app, "broken", partition="acme", expires=0.3)
    until(lambda: claim(app) == [] and app.get(task_id).state is TaskState.EXPIRED)


@on_shared_stores
def test_racing_callers_leave_all_queues_in_agreement(app, url):
    queues = [f"q{number}" for number in range(6)]

    def toggle(name):
        with App(url) as own_app:
            for number in range(7):
                own_app.store.pause_handler(name, number % 2 == 0)

    with ThreadPoolExecutor() as pool:
        results = [pool.submit(toggle, name) for name in ("shop.broken", "shop.broken", "other")]
        for queue in queues:
            enqueue(app, "healthy", queue=queue)
            assert len(work_off(app, queue)) == 1
        for result in results:
            result.result()
    assert app.store.paused_handlers() == ["other", "shop.broken"]
    for queue in queues:
        enqueue(app, "broken", queue=queue)
    assert claim(app, *queues) == []


@pytest.mark.parametrize("url", ["sqlite", "postgresql", "mariadb", "redis", "redis-cluster"], indirect=True)
def test_idle_worker_does_not_spin_and_starts_after_a_resume(app, url, monkeypatch):
    app.handler("shop.broken").pause()
    task_ids = enqueue(app, "broken") + enqueue(app, "broken", partition="acme", ordered_by="cart")
    task_ids += enqueue(app, "broken", 3, partition="acme", limit=Limit("provider", 1))
    wait, reports_of_work = app.store.wait, []
    monkeypatch.setattr(app.store, "wait", lambda params: reports_of_work.append(wait(params)) or reports_of_work[-1])
    with app.worker():
        app.handle(*enqueue(app, "healthy", partition="acme")).result(20)
        reports_of_work.clear()
        time.sleep(1)
        assert sum(reports_of_work) <= 2
        with App(url) as operator_app:
            operator_app.handler("shop.broken").resume()
        for task_id in task_ids:
            app.handle(task_id).result(20)


@on_sqlite
@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("shop.brokn", "did you mean shop.broken"),
        ("healthy", "did you mean shop.healthy"),
        ("xyz", "taskmq handler list"),
        ("shop.*", "is not 1 to 128 characters"),
    ],
)
def test_unknown_handler_is_rejected(app, name, hint):
    with pytest.raises(InvalidArgument, match=hint):
        app.handler(name).pause()
    assert app.store.paused_handlers() == []


@on_sqlite
def test_pause_covers_aliases(app):
    app.task(name="shop.renamed", aliases=["shop.former"])(lambda: None)
    app.ref("shop.former").enqueue()
    asyncio.run(app.handler("shop.renamed").apause())
    assert (claim(app), app.handler("shop.renamed").info().waiting) == ([], 1)
    app.handler("shop.former").resume()
    assert len(claim(app)) == 1


def test_why_names_the_pause_when_a_sleep_has_ended():
    app = App("memory://")
    task = app.task(name="shop.sleep")(lambda: current().sleep("cool-off", "1m"))
    with Sandbox(app) as sandbox:
        handle = task.enqueue()
        sandbox.run("1s")
        app.handler("shop.sleep").pause()
        assert "sleeps" in app.why(handle.id)
        sandbox.run("2m")
        assert "is paused" in app.why(handle.id)


@on_sqlite
def test_doctor_and_metrics_report_the_pause_and_no_retries_or_demand(app):
    enqueue(app, "broken", 4)
    enqueue(app, "broken", partition="acme", ordered_by="cart")
    enqueue(app, "broken", partition="bolt")
    app.handler("shop.broken").pause()
    claim(app)
    app.store.heartbeat(WORKER, HOUR)
    (finding,) = [finding for finding in app.doctor() if finding.check != "durability"]
    assert finding.text == "handler shop.broken is paused, and has 6 unfinished tasks"
    assert finding.fix == "to resume it, run taskmq handler resume shop.broken"
    enqueue(app, "healthy")
    metrics = of_store([app.queue("default").stats()], [], [], app.store.now(), paused_handlers=["shop.broken"])
    values = {(sample.name, *sample.labels.values()): sample.value for metric in metrics for sample in metric.samples}
    assert values["taskmq_handler_paused", "shop.broken"] == 1
    assert values["taskmq_handler_paused", "shop.healthy"] == 0
    assert values["taskmq_queue_demand", "default"] == 1


@pytest.mark.parametrize(
    ("url", "target_name"),
    [("sqlite", "redis"), ("redis", "sqlite"), ("postgresql", "redis-cluster"), ("redis-cluster", "mariadb")],
    indirect=["url"],
)
def test_commands_pause_list_move_and_resume(app, url, target_name, tmp_path):
    def run(*arguments, exit_code=0):
        result = CliRunner().invoke(cli, arguments)
        assert result.exit_code == exit_code, result.output
        return result.output

    task_ids = enqueue(app, "broken", 150, partition="acme") + enqueue(app, "broken", 2, ordered_by="cart")
    assert run("handler", "pause", "shop.broken", "--url", url) == "handler shop.broken is paused\n"
    assert "did you mean shop.broken?" in run("handler", "pause", "broken", "--url", url, exit_code=2)
    assert claim(app) == []
    row = {"name": "shop.broken", "paused": True, "waiting": 152, "running": 0}
    assert json.loads(run("handler", "list", "--json", "--url", url)) == row
    assert run("handler", "list", "--url", url).splitlines()[1].split() == ["shop.broken", "152", "0", "paused"]
    with App(target_url := URLS[target_name](tmp_path)) as target:
        run("move", "--from", url, "--to", target_url)
        assert claim(target) == []
        assert run("handler", "resume", "shop.broken", "--url", target_url) == "handler shop.broken is resumed\n"
        assert sorted(work_off(target)) == sorted(task_ids)


def test_sandbox_pauses_a_step_of_a_workflow():
    app = App("memory://")
    first, second = app.task(name="first")(lambda: 1), app.task(name="second")(lambda value: value + 1)
    with Sandbox(app) as sandbox:
        app.handler("second").pause()
        handle = app.start(second.step(first.step()), partition="acme")
        sandbox.run("49h")
        assert "its handler second is paused" in app.why(handle.id)
        app.handler("second").resume()
        assert handle.result() == 2


@pytest.mark.parametrize("store_url", ["amqp://127.0.0.1", "http://127.0.0.1"])
def test_sandbox_rejects_the_pause_if_the_real_store_would(store_url):
    app = App(store_url)
    with Sandbox(app), pytest.raises(ConfigError, match="use taskmq queue pause"):
        app.handler("first").pause()
