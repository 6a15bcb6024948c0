"""A worker keeps its unacknowledged tasks when other workers join and when a call fails."""

import time
from contextlib import closing
from functools import partial
from typing import Any

import pytest

from taskmq._rules.lease import MAX_BLAMED
from taskmq._stores.amqp.connection import message
from taskmq._stores.amqp.queue_registry import counts
from taskmq._stores.amqp.rpc import Steps
from taskmq._stores.amqp.stateful_store import StatefulAmqpStore
from taskmq._stores.amqp.store import AmqpStore
from taskmq._stores.amqp.topology import ReadyList, shard_of
from taskmq._stores.base import Claim, Enqueue, Find, Settle, Settlement, Wait
from taskmq.errors import OutcomeUnknown
from taskmq.outcome import Ack, Yield
from taskmq.state import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.stores.factories import rabbitmq_with_state
from tests.stores.sql.helpers import message as task_message
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP


def test_a_last_attempt_that_waits_survives_the_sharing_of_partitions(kit: RealTime) -> None:
    """A second worker does not get an ordered partition whose last attempt was deferred, and the partition
    continues.
    """
    names = [str(number) for number in range(20)]
    for name in names:
        kit.enqueue(name, partition=f"!{name}", max_attempts=1)
    kit.soon(20)
    kit.start(*names)
    for name in names:
        kit.defer(name, 2.5)
    assert not kit.open().wait(Wait(queues=["q"], timeout=2.0))
    assert sorted(kit.soon(20)) == sorted(names)


def _lost(*_: object) -> None:
    raise OutcomeUnknown("it went away")


def test_failed_claim_still_returns_settle_results(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    """A combined settle and claim still returns the settle results. A claim alone fails."""
    kit.enqueue("A")
    kit.claim()
    monkeypatch.setattr(kit.store, "claim", _lost)
    claim_params = Claim(queues=["q"], limit=1, worker="worker", lease=1)
    answers, claimed = kit.store.settle_and_claim(Settle(items=[Settlement(kit.delivery("A"), Ack())]), claim_params)
    assert (answers, claimed.deliveries, claimed.more) == ([True], [], True)
    with pytest.raises(OutcomeUnknown):
        kit.store.settle_and_claim(Settle(items=[]), claim_params)


def test_failed_claim_leaves_ordered_tasks_available(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection for unpartitioned tasks can fail while those of the ordered partitions stay up."""
    kit.enqueue("A", partition="!a")
    until(lambda: kit.store.wait(Wait(queues=["q"], timeout=1)))
    with monkeypatch.context() as patch:
        patch.setattr(kit.store._claims, "take", _lost)
        with pytest.raises(OutcomeUnknown):
            kit.request_claim(4)
    assert kit.soon(1) == ["A"]


@pytest.mark.parametrize("kit", [rabbitmq_with_state], ids=["sqlite"], indirect=True)
def test_a_claim_that_fails_costs_no_other_task(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    """The call hands back the tasks that it would have returned, but not dropped duplicates or running tasks."""
    store = kit.store
    assert isinstance(store, StatefulAmqpStore)
    with monkeypatch.context() as patch:
        patch.setattr(store._state_db, "mark_confirmed", lambda ids: None)  # so the next enqueue sends it again
        kit.enqueue("A", key="k")
        kit.enqueue("A", key="k")
    kit.claim()
    kit.enqueue("B")
    with monkeypatch.context() as patch:
        patch.setattr(store, "_add_crash_guards", _lost)
        with pytest.raises(OutcomeUnknown):
            kit.request_claim(2)
    assert kit.soon(1) == ["B"]
    kit.ack("A", "B")


@pytest.mark.parametrize("kit", [rabbitmq_with_state], ids=["sqlite"], indirect=True)
def test_repeating_a_failed_enqueue_keeps_the_partition_order(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (task_message(partition="!a", key=key) for key in "12")
    with monkeypatch.context() as patch:
        patch.setattr(kit.store, "_send", _lost)
        with pytest.raises(OutcomeUnknown):
            kit.store.enqueue(Enqueue(messages=[first]))
    for enqueued in (first, second):
        kit.store.enqueue(Enqueue(messages=[enqueued]))
    until(lambda: kit.store.wait(Wait(queues=["q"], timeout=1)))
    assert [delivery.id for delivery in kit.store.claim(Claim(queues=["q"], limit=1, worker="w")).deliveries] == [
        first.id
    ]


def test_ordered_partitions_of_different_queues_take_turns(kit: RealTime) -> None:
    for queue in "ab":
        kit.enqueue(*(f"{queue}{number}" for number in range(4)), queue=queue, partition="!p")
    kit.store.wait(Wait(queues=["a", "b"], timeout=0))
    shards = kit.store._shards
    order = []
    for _ in range(4):
        until(lambda: sum(len(list(shard.ready_buffers(time.monotonic()))) for shard in shards._all_shards()) == 2)
        order += kit.claim(1, "a", "b")
        kit.ack(order[-1])
    assert sorted(order) == ["a0", "a1", "b0", "b1"]


def test_dropped_delivery_is_not_batch_acknowledged(kit: RealTime) -> None:
    kit.enqueue("A", "B")
    store = kit.store
    assert isinstance(store, AmqpStore)
    line = f"{store._names.prefix}.q.q.0"

    def drop(channel: Any) -> Steps[None]:
        yield lambda callback: channel.basic_get(line, lambda *_: callback())

    store._work_link.ask(drop, own_channel=False)
    assert kit.soon(1) == ["B"]
    kit.ack("B")
    heir = kit.open()
    store.close()
    assert kit.soon(1, store=heir) == ["A"]


def test_crash_guard_is_scoped_to_connection(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    kit.enqueue("A", "B", max_attempts=1)
    kit.claim(2)
    store = kit.store
    assert isinstance(store, AmqpStore)
    guards, take = store._crash_guards, store._crash_guards._take
    monkeypatch.setattr(guards, "_take", lambda *args: store._work_link.loop.call_later(0.1, partial(take, *args)))
    guards._arrived[kit.id("A")] = 999
    kit.start("A")
    kit.ack("A")
    assert kit.claim() == []
    kit.ack("B")


def test_a_pause_takes_no_task_of_an_ordered_partition_from_its_worker(kit: RealTime) -> None:
    """What runs when its queue is paused ends as usual and does not run again; the next one waits for the resume."""
    kit.enqueue("A", "B", partition="!a")
    assert kit.soon(1) == ["A"]
    store = kit.store
    assert isinstance(store, AmqpStore)
    store.pause_queue("q", True)
    until(lambda: store._claims.config("q").paused)
    kit.ack("A")
    assert kit.claim() == []
    until(lambda: store.stats()[0].ready == 1)
    store.pause_queue("q", False)
    assert kit.soon(1) == ["B"]


@pytest.mark.parametrize("partition", [None, "!a"])
def test_foreign_message_becomes_dead_letter(kit: RealTime, partition: str | None) -> None:
    store = kit.store
    assert isinstance(store, AmqpStore)
    kit.enqueue("A", partition=partition)
    name = store._names.shard("q", shard_of(partition)) if partition else store._names.ready_list(ReadyList("q", 0))
    store._publish_link.publish([message(name, b"hello", "1")])
    kit.enqueue("B", partition=partition)
    for task in "AB":
        assert kit.soon(1) == [task]
        kit.ack(task)
    assert kit.claim() == []
    (letter,) = store.find(Find(states=[TaskState.FAILED])).tasks
    assert (letter.reason, letter.args) == ("unreadable", ["aGVsbG8="])


def test_clean_stops_do_not_poison_ordered_task(kit: RealTime) -> None:
    kit.enqueue("A", "B", partition="!a")
    for _ in range(MAX_BLAMED + 2):
        with closing(kit.open()) as passing:
            assert kit.soon(1, store=passing) == ["A"]
            assert passing.settle(Settle(items=[Settlement(kit.delivery("A"), Yield())])) == [True]
    assert kit.soon(1) == ["A"]
    assert _deaths(kit) == 0


def _deaths(kit: RealTime) -> int:
    """How many the broker has been told of."""
    assert isinstance(kit.store, AmqpStore)
    return sum(counts(kit.store._work_link, [kit.store._names.deaths("q")]).values())


def test_worker_crashes_poison_ordered_task(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    """The task keeps its position while losses are counted. Then the next one runs, and a replay resets the count."""
    monkeypatch.setattr("taskmq._stores.amqp.crash_detection.MAX_BLAMED", 2)
    monkeypatch.setattr("taskmq._stores.amqp.crash_detection.ORDERED_GUARD_THRESHOLD", 0)
    kit.enqueue("A", "B", partition="!a")
    for _ in range(2):
        assert kit.lose() == ["A"]
    until(lambda: _deaths(kit) == 2)
    assert kit.soon(1) == ["B"]
    kit.ack("B")
    assert [task.reason for task in kit.store.find(Find(states=[TaskState.FAILED])).tasks] == ["poison"]
    kit.store.replay([kit.id("A")])
    assert kit.soon(1) == ["A"]
