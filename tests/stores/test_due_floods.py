"""Order and waits while more tasks are due or expired than one call handles."""

import random
from contextlib import closing

import pytest

from taskmq import App
from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.sql.networked.session import NetworkedSession
from taskmq.outcome import Ack, Defer
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.sql.helpers import acknowledge, enqueue_all

TASK = App("memory://").ref("h", queue="q")
FLOOD = 300


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture(params=["memory", "redis", "redis-cluster", "postgresql", "mariadb"])
def store(request, clock, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(NetworkedSession, "batch", 50)
    with closing(STORES[request.param](clock, tmp_path_factory.mktemp("flood"))) as store:
        yield store


def enqueue(store, count=1, **options):
    messages = [TASK.using(**options).message() for _ in range(count)]
    enqueue_all(store, *messages)
    return messages[0].id


def claim(store, limit):
    return {task.id: task for task in store.claim(Claim(queues=["q"], limit=limit, worker="w")).deliveries}


def work_off(store, until=None):
    started = []
    while (claimed := store.claim(Claim(queues=["q"], limit=16, worker="w"))).deliveries or claimed.more:
        started += [task.id for task in claimed.deliveries]
        acknowledge(store, claimed.deliveries)
        if until in started:
            break
    return started


@pytest.mark.parametrize(
    "options",
    [{}, {"partition": "small"}, {"partition": "small", "ordered_by": 1}, {"partition": "large", "priority": 9}],
)
def test_first_claim_takes_a_delayed_task_behind_a_flood(store, clock, options):
    enqueue(store, FLOOD, partition="large", delay=1)
    task_id = enqueue(store, delay=1, **options)
    early_id = enqueue(store, delay=1.001, priority=9)
    clock.advance(1)
    assert claim(store, 2).keys() & {task_id, early_id} == {task_id}


@pytest.mark.parametrize("options", [{}, {"ordered_by": 1}])
def test_first_claim_takes_a_retry_behind_a_flood(store, clock, options):
    task_id = enqueue(store, priority=9, **options)
    store.settle(Settle(items=[Settlement(claim(store, 1)[task_id], Defer(delay=2_000_000))]))
    enqueue(store, FLOOD, partition="large", delay=1)
    clock.advance(2)
    assert task_id in claim(store, 1)


@pytest.mark.parametrize("options", [{"ordered_by": 2}, {"ordered_by": 1, "priority": 9}])
def test_new_task_without_a_due_predecessor_does_not_wait(store, clock, options):
    enqueue(store, FLOOD, ordered_by=1, delay=1)
    enqueue(store, ordered_by=2, delay=2)
    clock.advance(1)
    assert enqueue(store, **options) in claim(store, 2)


@pytest.mark.parametrize("seed", range(3))
def test_new_tasks_follow_the_due_tasks_of_their_orders(store, clock, seed):
    choose, waiting = random.Random(seed).choice, {}
    if seed == 2:
        store.configure_queues({"q": QueueConfig(order="aging", share="starts")}, overwrite=True)
    enqueue(store, FLOOD, partition="large", delay=1)
    for delay in (1, None, None):
        tasks = [TASK.using(partition=choose(["large", "b", None]), ordered_by=choose(range(30))) for _ in range(80)]
        messages = [task.using(priority=choose([0, 0, 5]), delay=delay).message() for task in tasks]
        enqueue_all(store, *messages)
        waiting |= {message.id: message for message in messages}
        clock.advance(1)
    for task in filter(None, map(waiting.get, work_off(store))):
        order = (message for message in waiting.values() if message.partition.code == task.partition.code)
        assert next(message for message in order if message.priority >= task.priority) is task
        del waiting[task.id]
    assert not waiting


@pytest.mark.parametrize("options", [{"partition": "small"}, {"partition": "large", "priority": 9}, {}])
def test_first_claim_takes_a_task_behind_expired_ones(store, clock, options):
    enqueue(store, FLOOD, partition="large", expires=1)
    task_id = enqueue(store, **options)
    clock.advance(1)
    assert list(claim(store, 4)) == [task_id]


def test_ready_task_follows_an_older_one_that_has_become_due(store, clock):
    enqueue_all(store, *(TASK.using(partition=number // 2, delay=1).message() for number in range(2 * FLOOD)))
    ids = [enqueue(store, partition="z", ordered_by=1, delay=delay) for delay in (2, 1, None)]
    clock.advance(2)
    assert [task_id for task_id in work_off(store, until=ids[-1]) if task_id in ids] == ids


def test_due_urgent_task_displaces_a_head_that_the_same_call_has_lent(store, clock):
    enqueue(store, partition="a", ordered_by=1)
    enqueue(store, ordered_by=2)
    items = [Settlement(task, Ack()) for task in claim(store, 2).values()]
    next_ids = [enqueue(store, partition="a", ordered_by=order) for order in (1, 2)]
    enqueue(store, FLOOD, partition="large", delay=1)
    urgent_id = enqueue(store, partition="b", ordered_by=1, priority=9, delay=2)
    clock.advance(2)
    _, claimed = store.settle_and_claim(Settle(items=items), Claim(queues=["q"], limit=8, worker="w"))
    assert {task.id for task in claimed.deliveries} & {urgent_id, *next_ids} == {urgent_id, next_ids[1]}
    acknowledge(store, claimed.deliveries)
    assert work_off(store).count(next_ids[0]) == 1


@pytest.mark.parametrize("differ", [False, True], ids=["one due time", "many due times"])
@pytest.mark.parametrize("is_urgent", [False, True], ids=["older", "urgent"])
def test_predecessor_is_found_behind_many_due_tasks_of_its_order(store, clock, differ, is_urgent):
    predecessor = TASK.using(ordered_by=1, delay=2, priority=5 * is_urgent).message()
    ready = TASK.using(ordered_by=1).message()
    enqueue_all(store, *([ready, predecessor] if is_urgent else [predecessor, ready]))
    enqueue_all(store, *(TASK.using(ordered_by=1, delay=1 + differ * n / 1000).message() for n in range(FLOOD)))
    clock.advance(2)
    assert work_off(store, until=ready.id)[:2] == [predecessor.id, ready.id]


def test_first_claim_takes_the_head_of_an_order_that_has_one_due_time(store, clock):
    first_id = enqueue(store, FLOOD, ordered_by=1, delay=1)
    clock.advance(1)
    assert list(claim(store, 1)) == [first_id]


def test_expired_tasks_of_many_partitions_stop_no_other_queue(store, clock):
    enqueue_all(store, *(TASK.using(partition=number, expires=1).message() for number in range(FLOOD)))
    task_id = enqueue(store, queue="other")
    clock.advance(1)
    assert [task.id for task in store.claim(Claim(queues=["q", "other"], limit=4, worker="w")).deliveries] == [task_id]


def test_no_expired_task_of_many_partitions_is_claimed(store, clock):
    enqueue_all(store, *(TASK.using(partition=number, expires=1).message() for number in range(FLOOD)))
    urgent_id, last_id = enqueue(store, priority=9), enqueue(store, partition="small")
    clock.advance(1)
    assert list(claim(store, 1)) == [urgent_id]
    assert work_off(store) == [last_id]
