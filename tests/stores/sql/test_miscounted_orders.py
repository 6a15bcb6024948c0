"""An order continues although version 1.4 has left one of its tasks out of its count of running tasks."""

from contextlib import closing

import pytest

from taskmq import App
from taskmq._stores.base import Settle, Settlement
from taskmq.outcome import Ack, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.sql.helpers import acknowledge, claim, enqueue_all, work_off

TASK = App("memory://").ref("h", queue="q")


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def store(request, clock, tmp_path_factory):
    with closing(STORES[request.param](clock, tmp_path_factory.mktemp("orders"))) as store:
        yield store


def enqueue(store, customer):
    message = TASK.using(ordered_by=1, **({"partition": customer} if customer else {})).message()
    enqueue_all(store, message)
    return message.id


def execute(store, statement):
    store._engine.write(lambda session: session.execute(statement))


def delete_order(store):
    execute(store, "DELETE FROM taskmq_flows WHERE code='!1'")
    execute(store, "UPDATE taskmq_queues SET flows=flows-1")


def run_singly(store):
    started_ids = []
    while deliveries := claim(store):
        (delivery,) = deliveries
        started_ids.append(delivery.id)
        assert acknowledge(store, deliveries) == [True]
    return started_ids


def stored_partitions(store):
    return list(store._engine.read(lambda queries: queries.query("SELECT code FROM taskmq_flows")))


@pytest.mark.parametrize("customer", ["a", None])
@pytest.mark.parametrize("is_recreated", [False, True])
@pytest.mark.parametrize("outcome", [Ack(), Retry(delay=0, error="failed"), None], ids=["success", "retry", "crash"])
def test_running_task_ends_after_its_order_was_deleted(store, clock, customer, is_recreated, outcome):
    first_id = enqueue(store, customer)
    (delivery,) = claim(store)
    delete_order(store)
    later_ids = [enqueue(store, None)] if is_recreated else []
    if outcome is None:
        clock.advance(3600)
    else:
        assert store.settle(Settle(items=[Settlement(delivery, outcome)])) == [True]
    later_ids += [enqueue(store, "a"), enqueue(store, None)]
    assert run_singly(store) == (later_ids if isinstance(outcome, Ack) else [first_id, *later_ids])
    assert stored_partitions(store) == []


@pytest.mark.parametrize("customer", ["a", None])
def test_overlap_ends_with_the_task_that_is_not_counted(store, customer):
    enqueue(store, customer)
    uncounted = claim(store)
    delete_order(store)
    later_ids = [enqueue(store, "a") for _ in range(3)]
    counted = claim(store)
    acknowledge(store, uncounted)
    assert not claim(store)
    acknowledge(store, counted)
    assert run_singly(store) == later_ids[1:]
    assert stored_partitions(store) == []


@pytest.mark.parametrize("customer", ["a", None])
def test_uncounted_task_is_retried_after_the_last_counted_one_in_the_same_batch(store, customer):
    uncounted_id = enqueue(store, customer)
    (uncounted,) = claim(store)
    delete_order(store)
    enqueue(store, "b")
    (counted,) = claim(store)
    items = [Settlement(counted, Ack()), Settlement(uncounted, Retry(delay=0, error="failed"))]
    assert store.settle(Settle(items=items)) == [True, True]
    assert run_singly(store) == [uncounted_id]
    assert stored_partitions(store) == []


def test_lent_task_is_cancelled_after_its_order_was_deleted(store):
    first_id = enqueue(store, "a")
    delete_order(store)
    store.cancel([first_id])
    later_ids = [enqueue(store, "a"), enqueue(store, "b")]
    assert run_singly(store) == later_ids
    assert stored_partitions(store) == []


@pytest.mark.parametrize("customer", ["a", None])
@pytest.mark.parametrize("change", ["resume", "cancel"])
def test_change_restarts_an_order_with_a_negative_count(store, customer, change):
    enqueue(store, customer)
    deliveries = claim(store)
    waiting_ids = [enqueue(store, customer), enqueue(store, customer)]
    execute(store, "UPDATE taskmq_flows SET paused=1 WHERE code='!1'")
    acknowledge(store, deliveries)
    execute(store, "UPDATE taskmq_flows SET paused=0, n_run=-1, h1=NULL, h2=NULL, hseq=NULL WHERE code='!1'")
    assert not claim(store)
    if change == "resume":
        store.pause_partition("q", "!1", False)
    else:
        store.cancel([waiting_ids.pop()])
    assert list(work_off(store)) == waiting_ids
    assert stored_partitions(store) == []
