"""A customer's plan comes from an operator, its queue or its tasks, in that order (model.md §6)."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq import App, IdempotencyConflict, InvalidArgument, Limit, Partition, QueueConfig, Rate
from taskmq._operate.why.explain import reasons
from taskmq._rules.partition_settings import ROLLOUT_SLICE
from taskmq._stores.base import Settle, Settlement
from taskmq._stores.common import reordering
from taskmq._stores.redis.inspect import RedisInspect
from taskmq._stores.sql.operations import plans
from taskmq.control import PartitionControl
from taskmq.outcome import Ack
from taskmq.testing import Sandbox
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.stores.scenarios.kit import Kit, names


@pytest.fixture(params=WITH_CLUSTER)
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    with Kit(STORES[request.param], tmp_path) as kit:
        yield kit


def _maximum(kit: Kit) -> int | None:
    return kit.store.partitions("q", ["x"])[0].max_running


def _enqueue(kit: Kit, task_names: list[str], rate: str, **options: Any) -> None:
    kit.enqueue_all([replace(kit.message(name, **options), partition=Partition("x", rate=rate)) for name in task_names])


@pytest.mark.parametrize("delay", [0, 10])
def test_retry_does_not_undo_a_change(kit: Kit, delay: int) -> None:
    kit.enqueue("old", partition="x", most=1)
    kit.claim()
    kit.enqueue(*names("new", 9), partition="x", most=3)
    kit.retry("old", delay)
    kit.advance(10)
    assert (len(kit.claim(9)), _maximum(kit)) == (3, 3)


@pytest.mark.parametrize(("rate", "further_starts"), [("5/h", 0), ("15/h", 5), ("12/d", 2), ("20/m", 20)])
def test_starts_count_under_a_changed_rate(kit: Kit, rate: str, further_starts: int) -> None:
    _enqueue(kit, names("t", 40), "10/h")
    assert len(kit.work_off()) == 10
    kit.advance(120)
    PartitionControl(kit.store, "q", "x").configure(rate=rate)
    assert len(kit.work_off()) == further_starts


@pytest.mark.parametrize("rate", ["10/m", Rate(count=10, per=60, burst=1)], ids=str)
def test_unused_rate_hides_no_task(kit: Kit, rate: str) -> None:
    _enqueue(kit, names("export", 50), rate, limit=Limit("exports", 1))
    _enqueue(kit, ["mail"], rate)
    started = kit.claim(9)
    kit.advance(6)
    assert started + kit.claim(9) == ["export1", "mail"]
    assert not kit.store.partitions("q", ["x"])[0].waits_for_rate


def test_conflict_names_the_plan(kit: Kit) -> None:
    kit.enqueue("first", key="k", partition="x", most=1)
    with pytest.raises(IdempotencyConflict, match="The plans in their Partition differ"):
        kit.enqueue("second", key="k", partition="x", most=2)


def test_stalled_customer_is_not_reported_at_its_rate(kit: Kit) -> None:
    kit.configure(partition_rate=Rate(count=1, per=2, burst=1))
    limit = Limit("exports", 1)
    kit.enqueue("first", partition="y", limit=limit)
    kit.enqueue(*names("export", 9), partition="x", limit=limit)
    assert kit.claim(9) == ["first"]
    kit.ack("first")
    assert kit.work_off() == ["export1"]
    assert kit.store.partitions("q", stopped=True)[0].waits_for_rate
    kit.enqueue("second", partition="z", limit=limit)
    kit.enqueue("mail", partition="x")
    assert kit.claim(9) == ["second"]
    kit.advance(2)
    assert kit.claim(9) == []
    assert not kit.store.partitions("q", stopped=True)
    assert any("which waits for its limit" in reason.cause for reason in reasons(kit.store, kit.info("mail")))


def test_steps_inherit_only_what_tasks_have_declared(kit: Kit) -> None:
    kit.configure(partition_rate="5/m")
    kit.enqueue("task", partition="x", most=2)
    PartitionControl(kit.store, "q", "x").configure(weight=3, max_running=9)
    assert kit.store.partitions("q", ["x"])[0]._declared == (1, 2, None)


def test_idle_customers_do_not_prevent_a_change_of_order(kit: Kit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reordering, "MAX_PARTITIONS", 2)
    for code in "xyz":
        PartitionControl(kit.store, "q", code).configure(max_running=1)
    assert kit.store.change_queue("q", {"order": "aging"}).order == "aging"
    for code in "xyz":
        kit.enqueue(*names(code, 2), partition=code)
    assert kit.claim(9) == ["x1", "y1", "z1"]
    with pytest.raises(InvalidArgument, match="3 partitions"):
        kit.store.change_queue("q", {"order": "strict"})


def test_removal_of_an_absent_plan_keeps_the_rate_of_tasks(kit: Kit) -> None:
    kit.configure(partition_rate="9/h")
    kit.configure()
    _enqueue(kit, names("t", 4), "1/h")
    kit.store.change_queue("q", {"partition_rate": None})
    assert len(kit.claim(9)) == 1


def test_next_worker_completes_an_interrupted_change(kit: Kit, monkeypatch: pytest.MonkeyPatch) -> None:
    kit.configure(partition_max_running=1)
    kit.enqueue_all([kit.message(code, partition=code) for code in names("c", ROLLOUT_SLICE + 20)])
    with monkeypatch.context() as patch:
        patch.setattr(plans, "finish_rollouts", lambda *_: None)
        patch.setattr(RedisInspect, "_finish_rollouts", lambda *_: None)
        kit.configure()
        kit.configure(partition_rate="5/m")
    kit.store.follow_apps({"q": QueueConfig(partition_rate="5/m")})
    assert {(info.max_running, info.rate.count) for info in kit.store.partitions("q")} == {(None, 5)}


@pytest.mark.parametrize(
    "settings", [{"partition_max_running": 0}, {"partition_max_running": "4"}, {"partition_rate": "fast"}], ids=str
)
def test_invalid_plan_is_rejected(settings: dict[str, Any]) -> None:
    with App("memory://") as app, pytest.raises(InvalidArgument):
        app.queue("q").configure(**settings)


def test_upgrade_reaches_a_schedule_and_steps_in_other_queues() -> None:
    app, calls = App(queues={"default": QueueConfig(partition_rate="10/h")}), []

    @app.task
    def call(n: int) -> None:
        calls.append(n)

    @app.task(partition=Partition("x", rate="10/h"))
    def sync() -> Any:
        return [call.using(queue=queue).step(n) for n in range(50) for queue in ("default", "api")]

    with Sandbox(app) as sandbox:
        app.schedule("later", sync.message(), at=datetime.now(UTC) + timedelta(hours=12))
        sync.enqueue()
        sandbox.run("1m")
        assert len(calls) == 9 + 50
        app.partition("default", "x").configure(rate=None)
        sandbox.run("1m")
        assert len(calls) == 100
        sandbox.run("24h")
        assert len(calls) == 200


def test_pause_of_a_customer_that_is_kept_only_for_its_share_of_time_is_listed(kit):
    kit.configure(share="time")
    kit.enqueue("A", partition="acme")
    kit.enqueue("B", "C", partition="other")
    assert kit.claim() == ["A"]
    kit.advance(20)
    kit.store.settle(Settle(items=[Settlement(kit.delivery("A"), Ack(), started_ago=20_000_000, ran_for=20_000_000)]))
    kit.store.pause_partition("q", "acme", True)
    assert [(info.code, info.paused) for info in kit.store.partitions("q", stopped=True)] == [("acme", True)]
