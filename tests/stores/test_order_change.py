"""A queue's order changes while tasks are in it (model.md §4)."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from taskmq._model.queue import Limit, QueueConfig
from taskmq._rules import claim
from taskmq._rules.order import sort_key
from taskmq._stores.common.queue_config import set_queues
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit

both_ways = pytest.mark.parametrize(("old", "new"), [("strict", "aging"), ("aging", "strict")])
FIRST = {"strict": ["urgent", "old"], "aging": ["old", "urgent"]}


@pytest.fixture(params=["memory", "postgresql", "mariadb", "redis", "redis-cluster"])
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    opened = Kit(STORES[request.param], tmp_path)
    with closing(opened.store):
        yield opened


@both_ways
@pytest.mark.parametrize("partition", [None, "p", "!x"])
def test_waiting_tasks_follow_new_order(kit: Kit, old: str, new: str, partition: str | None) -> None:
    """Tasks from before the change are listed, cancelled and claimed like those enqueued after it."""
    kit.configure(order=old)
    kit.enqueue("old", "gone", partition=partition)
    kit.clock.advance(300)
    kit.enqueue("urgent", priority=9, partition=partition)
    kit.store.change_queue("q", {"order": new})
    kit.enqueue("new", partition=partition)
    assert sorted(kit.find(queue="q")) == ["gone", "new", "old", "urgent"]
    kit.cancel("gone")
    assert kit.work_off() == [*FIRST[new], "new"]


@both_ways
def test_an_ordered_partition_keeps_its_order(kit: Kit, old: str, new: str) -> None:
    """A head that runs during the change and is retried stays ahead of older and newer tasks."""
    kit.configure(order=old)
    kit.enqueue("A", "B", partition="!x")
    assert kit.claim() == ["A"]
    set_queues(kit.store, {"q": QueueConfig(order=new)}, force=False)  # type: ignore[arg-type]
    kit.enqueue("C", partition="!x")
    kit.retry("A", 5)
    kit.clock.advance(5)
    assert kit.work_off() == ["A", "B", "C"]


@both_ways
def test_parked_tasks_return_by_the_new_order(kit: Kit, old: str, new: str) -> None:
    kit.configure(order=old)
    kit.enqueue("holder", limit=Limit("k", 1))
    assert kit.claim() == ["holder"]
    kit.enqueue("old", limit=Limit("k", 1))
    kit.clock.advance(300)
    kit.enqueue("urgent", priority=9, limit=Limit("k", 1))
    kit.configure(order=new)
    kit.ack("holder")
    assert kit.work_off() == FIRST[new]


def test_aging_step_change_applies_to_waiting_tasks(kit: Kit) -> None:
    """With a shorter step an urgent task loses the lead that it was enqueued with."""
    kit.configure(order="aging")
    kit.enqueue("old")
    kit.clock.advance(10)
    kit.enqueue("urgent", priority=9)
    kit.store.change_queue("q", {"aging_step": 1})
    assert kit.work_off() == ["old", "urgent"]


def test_tasks_compete_by_priority_once_strict(kit: Kit) -> None:
    """Waiting and retrying tasks of a queue that was an aging one go before less urgent ones of another queue."""
    kit.configure(order="aging")
    kit.enqueue("retried", "waiting", priority=5)
    assert kit.claim() == ["retried"]
    kit.retry("retried", 5)
    kit.enqueue("other", queue="a", priority=4)
    kit.store.change_queue("q", {"order": "strict"})
    kit.clock.advance(5)
    assert kit.work_off("a", "q") == ["retried", "waiting", "other"]


def test_aging_key_in_strict_queue_has_priority_0() -> None:
    """A task whose enqueue overlapped the change does not put its queue below all others."""
    flow = claim.Flow("", keys=[sort_key(30_000_000, 5, 10**15, 1)], read=None)
    assert claim.Queue("q", flows=[], plain=flow).band() == 0


def test_order_change_resets_partition_turns(kit: Kit) -> None:
    """A partition that has just had its turn is level with the others after a change and its reversal."""
    kit.enqueue("a1", "a2", "a3", partition="a")
    kit.enqueue("b1", "b2", partition="b")
    assert kit.claim() == ["a1"]
    for order in ("aging", "strict"):
        kit.store.change_queue("q", {"order": order})
    assert kit.claim() == ["a2"]
