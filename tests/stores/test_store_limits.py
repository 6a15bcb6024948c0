"""Operations that could block a store are bounded: changes of a queue's order, and batches of large tasks."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, InvalidArgument, QueueConfig, TaskState
from taskmq._jobs.schedules.scheduler import decide_due
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._stores.common import reordering
from taskmq._stores.common.queue_config import set_queues
from taskmq.outcome import Dead
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES

ALL = ["memory", "sqlite", "postgresql", "mariadb", "redis", "redis-cluster"]
REDIS = ["redis", "redis-nolua", "redis-cluster"]
AGING = {"default": QueueConfig(order="aging", weight=2)}
LARGE = "x" * 200_000


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def app(request: pytest.FixtureRequest, clock: FakeClock, tmp_path: Path) -> Iterator[App]:
    app = App("memory://")
    app._store = STORES[request.param](clock, tmp_path)
    with closing(app):
        yield app


def settings(app: App) -> tuple[str, int]:
    config = app.queue("default").stats().config
    return config.order, config.weight


@pytest.mark.parametrize("app", ALL, indirect=True)
@pytest.mark.parametrize("limit", ["MAX_TASKS", "MAX_PARTITIONS"])
def test_long_queue_keeps_its_order(app: App, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(reordering, limit, 2)
    handles = app.enqueue_many([app.ref("h", partition=f"!{n}").message() for n in range(3)])
    assert app.store.configure_queues(AGING) == {"default": ["order"]}
    assert settings(app) == ("strict", 2)
    assert set_queues(app.store, AGING, force=True) == [("default", "order", "strict", "aging", True)]
    with pytest.raises(InvalidArgument, match=r"order of queue 'default' to aging .* 3 tasks in 3 partitions"):
        app.queue("default").configure(order="aging", weight=5)
    with pytest.raises(InvalidArgument, match="would block the store"):
        app.store.configure_queues(AGING, overwrite=True)
    assert settings(app) == ("strict", 2)
    handles[0].cancel()
    assert app.queue("default").configure(order="aging").order == "aging"


@pytest.mark.parametrize("app", ALL, indirect=True)
def test_starting_worker_only_reorders_a_short_queue(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reordering, "MAX_TASKS", 1)
    handle, _ = app.enqueue_many([app.ref("h").message() for _ in range(2)])
    for _ in range(2):
        assert set_queues(app.store, AGING, force=False) == [("default", "order", "strict", "aging", True)]
        assert settings(app) == ("strict", 2)
    handle.cancel()
    assert set_queues(app.store, AGING, force=False) == [("default", "order", "strict", "aging", False)]
    assert settings(app) == ("aging", 2)


def record_calls(app: App, monkeypatch: pytest.MonkeyPatch, method: str) -> list[Any]:
    calls, original = [], getattr(app.store, method)
    monkeypatch.setattr(app.store, method, lambda params: calls.append(params) or original(params))
    return calls


@pytest.mark.parametrize("app", ["redis", "sqlite"], indirect=True)
def test_large_batch_is_one_enqueue(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = record_calls(app, monkeypatch, "enqueue")
    handles = app.enqueue_many([app.ref("h").message(LARGE) for _ in range(25)])
    assert [len(call.messages) for call in calls] == [25]
    claimed = app.store.claim(Claim(queues=["default"], limit=3, worker="w")).deliveries
    assert [delivery.id for delivery in claimed] == [handle.id for handle in handles[:3]]


@pytest.mark.parametrize("app", ["redis"], indirect=True)
def test_missed_runs_of_large_schedule_are_split_by_size(
    app: App, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.schedule("large", app.ref("h").message(LARGE), every="1s", misfire="all")
    clock.advance(25)
    assert [decide_due(app.store).fired for _ in range(3)] == [20, 5, 0]


@pytest.mark.parametrize("app", REDIS, indirect=True)
@pytest.mark.parametrize(("options", "counter"), [({"delay": 1}, "promoted"), ({"retention": 1}, "deleted")])
def test_maintenance_handles_large_tasks_in_several_rounds(
    app: App, clock: FakeClock, options: dict[str, Any], counter: str
) -> None:
    app.enqueue_many([app.ref("h", **options).message(LARGE) for _ in range(20)])
    if counter == "deleted":
        assert app.queue("default").purge() == 20
    clock.advance(2)
    rounds = [app.store.maintain(Maintain(limit=100)) for _ in range(3)]
    assert [(getattr(maintained, counter), maintained.more) for maintained in rounds] == [
        (8, True),
        (8, True),
        (4, False),
    ]


@pytest.mark.parametrize("app", REDIS, indirect=True)
def test_maintenance_runs_several_scripts_for_a_queue_that_is_behind(app: App, clock: FakeClock) -> None:
    app.enqueue_many([app.ref("h", retention=1).message() for _ in range(500)])
    assert app.queue("default").purge() == 500
    clock.advance(2)
    assert [app.store.maintain(Maintain()).deleted for _ in range(4)] == [48, 8 * 48, 68, 0]


@pytest.mark.parametrize("app", REDIS, indirect=True)
def test_queue_that_is_behind_does_not_stop_the_maintenance_of_others(app: App, clock: FakeClock) -> None:
    app.enqueue_many([app.ref("h", queue="busy", retention=1).message() for _ in range(1000)])
    assert app.queue("busy").purge() == 1000
    app.ref("h", queue="quiet", delay=10).enqueue()
    clock.advance(2)
    assert app.store.maintain(Maintain(limit=100)).more
    clock.advance(10)
    rounds = [app.store.maintain(Maintain(limit=100)) for _ in range(12)]
    assert (sum(maintained.promoted for maintained in rounds), rounds[-1].more) == (1, True)


@pytest.mark.parametrize("app", REDIS, indirect=True)
def test_operations_on_large_tasks_reach_every_task(app: App, clock: FakeClock) -> None:
    store = app.store
    ids = [handle.id for handle in app.enqueue_many([app.ref("h").message(LARGE) for _ in range(20)])]
    deliveries = store.claim(Claim(queues=["default"], limit=20, worker="w")).deliveries
    store.settle(Settle(items=[Settlement(delivery, Dead("failed")) for delivery in deliveries]))
    assert store.replay(ids) == [True] * 20
    assert store.cancel(ids) == [TaskState.CANCELLED] * 20
    assert store.purge(ids[:10]) == 10
    app.enqueue_many([app.ref("h", expires=1).message(LARGE) for _ in range(20)])
    clock.advance(2)
    while store.maintain(Maintain()).more:
        pass
    app.queue("default").delete()
    assert list(app.tasks()) == []


@pytest.mark.parametrize("app", ["redis", "redis-cluster"], indirect=True)
def test_claims_shrink_while_tasks_are_large(app: App) -> None:
    app.enqueue_many([app.ref("h").message(text) for text in [LARGE] * 21 + [""] * 50])
    claims = [app.store.claim(Claim(queues=["default"], limit=limit, worker="w")) for limit in (1, 99, 99, 99)]
    assert [(len(claim_result.deliveries), claim_result.more) for claim_result in claims] == [
        (1, False),
        (20, True),
        (20, True),
        (30, False),
    ]
