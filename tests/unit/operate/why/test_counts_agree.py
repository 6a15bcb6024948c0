"""After any history, ``status``, the metrics and the dashboard count what the listings show."""

import json
import random
import re
from collections import Counter

import pytest
from click.testing import CliRunner

from taskmq import App, Limit, Partition, current
from taskmq._jobs.long_tasks.listing import AWAITS_MESSAGE, activities
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._operate.why.explain import reasons, why
from taskmq._operate.why.wait_counts import COUNTED_STATES
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.cli.status import command as status_command
from taskmq.outcome import Ack, Dead, Retry
from taskmq.state import TaskState
from taskmq.web import Access, Dashboard
from taskmq.web.pages.tasks import STATE_LABELS
from tests.support.servers import RedisServer
from tests.support.waiting import until
from tests.unit.web.shop import Visitor, text, worker

QUEUES = ("first", "second")
HOUR = 3_600_000_000
PARTITIONS = (None, None, "acme", "!ledger", Partition("capped", max_running=1))
LIMITS = (None, None, Limit("slots", 1), Limit("paced", rate="1/d"), Limit("costly", budget="10/d", cost=6))
FIRST_RULES = {
    TaskState.SCHEDULED: {"not_due"},
    TaskState.WAITING: {"steps"},
    TaskState.RETRYING: {
        "not_due",
        "message",
        "paused",
        "partition_paused",
        "partition_blocked",
        "partition_busy",
        "handler_unknown",
    },
}


@pytest.fixture(scope="module")
def redis_server():
    server = RedisServer()
    yield server
    server.stop()


@pytest.fixture(params=["sqlite", "redis"])
def app(request, tmp_path):
    is_redis = request.param == "redis"
    with App(request.getfixturevalue("redis_server").url() if is_redis else f"sqlite:///{tmp_path}/tasks.db") as app:
        app.store.flush()
        yield app


def suspend_some_tasks(app, count):
    """Leave tasks that wait for a message, and tasks that wait for the steps that they have returned."""

    @app.task(queue="first")
    def approve() -> None:
        current().receive("approval")

    @app.task(queue="second")
    def part() -> None: ...

    @app.task(queue="first")
    def split() -> list[None]:
        return [part.step(), part.step()]

    handles = [task.enqueue() for task in (approve, split) for _ in range(count)]
    with app.worker(queues="first"):
        until(lambda: all(handle.state() in ("RETRYING", "WAITING") for handle in handles))


def act_at_random(app, rng):
    queue, store = rng.choice(QUEUES), app.store
    options = {"partition": rng.choice(PARTITIONS), "limit": rng.choice(LIMITS), "priority": rng.randrange(3)}
    work = app.ref("work", queue=queue).using(**{name: value for name, value in options.items() if value})
    match rng.randrange(12):
        case 0 | 1 | 2 | 3:
            app.enqueue_many([work.message() for _ in range(rng.randint(1, 4))])
        case 4:
            work.using(delay=3600).enqueue()
        case 5:
            app.start(work.step([work.step(), work.step()]), queue=queue)
        case 6 | 7 | 8:
            deliveries = store.claim(Claim(queues=[queue], limit=4, worker="w1", lease=HOUR, runs=False)).deliveries
            outcomes = (Ack(), Dead("failed", "ValueError"), Retry(HOUR, "ValueError"))
            settled = [Settlement(delivery, rng.choice(outcomes), 1) for delivery in deliveries[rng.randrange(2) :]]
            store.settle(Settle(items=settled))
        case 9:
            task_ids = [task.id for task in app.tasks(queue=queue)]
            rng.choice((store.cancel, store.replay))(rng.sample(task_ids, min(2, len(task_ids))))
        case 10:
            app.limit("slots").pause() if rng.random() < 0.5 else app.limit("slots").resume()
        case 11:
            store.pause_partition(queue, "acme", rng.random() < 0.5)


def check_counts(app):
    status = json.loads(CliRunner().invoke(status_command, ["--url", app.config.url, "--json"]).output)
    dashboard = Dashboard(app, access=lambda request: Access("kim"))
    try:
        metrics, visitor = dashboard.metrics().body.decode(), Visitor(dashboard.answer)
        for queue in status["queues"]:
            name = queue["name"]
            tasks = list(app.tasks(queue=name))
            listed = Counter(task.state for task in tasks)
            pages = text(visitor.get(f"/tasks?queue={name}")), text(visitor.get(f"/queues/{name}"))
            for key, state in COUNTED_STATES.items():
                assert queue[key] == listed[state], (name, key)
                assert f'taskmq_queue_tasks{{queue="{name}",state="{key}"}} {listed[state]}.0' in metrics
                assert all(re.search(rf"{STATE_LABELS[state]} {listed[state]}\b", page) for page in pages)
            waits = {
                "steps": listed[TaskState.WAITING],
                "limit": sum(task.parked for task in tasks),
                "message": list(activities(app.store, tasks).values()).count(AWAITS_MESSAGE),
            }
            assert queue["waiting_for"] == waits
            for reason, count in waits.items():
                assert f'taskmq_queue_waiting_tasks{{queue="{name}",reason="{reason}"}} {count}.0' in metrics
    finally:
        dashboard.close()


def check_reasons(app):
    for task in app.tasks():
        if not task.state.terminal and task.state is not TaskState.RUNNING:
            reason = next(reason for reason in reasons(app.store, task) if reason.rule is not None)
            assert why(app.store, task) == reason.text
            assert reason.rule in FIRST_RULES.get(task.state, {reason.rule} - {"not_due", "steps", "message"})
            assert not (task.parked and reason.rule == "turn")


@pytest.mark.parametrize("seed", range(2))
def test_counts_equal_the_listings_and_each_waiting_task_has_one_reason(app, seed):
    rng = random.Random(seed)
    suspend_some_tasks(app, rng.randint(1, 3))
    app.store.heartbeat(worker(handlers=["work", ROOT]), HOUR)
    for _ in range(3):
        for _ in range(20):
            act_at_random(app, rng)
        check_counts(app)
    check_reasons(app)
