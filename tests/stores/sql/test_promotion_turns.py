"""Claims on database servers while more tasks are due than one transaction promotes."""

import random
from contextlib import closing

import pytest

from taskmq import App, Limit
from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._stores.connections.reconnect import RecoverableConfigError
from taskmq._stores.registry import open_store
from taskmq._stores.sql.constants import TURN_INDEXES
from taskmq._stores.sql.networked.session import NetworkedSession
from taskmq._stores.sql.operations import promotion_turns
from taskmq.outcome import Defer
from tests.stores.sql.fleet_kit import add_live_worker, query
from tests.stores.sql.helpers import acknowledge, enqueue_all, work_off
from tests.stores.sql.reads import new_place, rows_read
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server

TASK = App("memory://").ref("h", queue="q")


@pytest.fixture
def store(open_process, monkeypatch):
    """Return a store that appends its tasks, and whose claims promote only a few."""
    store = open_process()
    enqueue_all(store, TASK.message(), TASK.using(limit=Limit("api", 3)).message())
    work_off(store)
    monkeypatch.setattr(NetworkedSession, "batch", 5)
    monkeypatch.setattr(promotion_turns, "PAGE_SIZE", 2)
    return add_live_worker(store)


def enqueue(store, count=1, **options):
    messages = [TASK.using(**options).message() for _ in range(count)]
    enqueue_all(store, *messages)
    return messages[0].id


def claim(store, limit, queues=("q",)):
    deliveries = store.claim(Claim(queues=queues, limit=limit, worker="w", runs=False)).deliveries
    return {delivery.id: delivery for delivery in deliveries}


@pytest.mark.parametrize("delay", [None, 1])
@pytest.mark.parametrize(
    "options",
    [{}, {"partition": "small"}, {"partition": "small", "ordered_by": 1}, {"partition": "large", "priority": 9}],
)
def test_first_claim_takes_a_task_from_the_middle_of_a_flood(store, options, delay):
    enqueue(store, 40, partition="large", delay=delay)
    task_id = enqueue(store, delay=delay, **options)
    enqueue(store, 40, partition="large", delay=delay)
    enqueue_all(store, *(TASK.using(partition=f"later{n}", delay=60).message() for n in range(50)))
    store._clock.advance(1)
    assert task_id in claim(store, 2)


def test_turn_starts_no_task_early(store):
    enqueue(store, 40, partition="large")
    assert enqueue(store, partition="small", delay=0.001) not in claim(store, 4)


def test_claims_continue_the_turns_of_many_customers(store):
    for number in range(12):
        enqueue(store, 20, partition=number)
    for _ in range(3):
        assert len(claim(store, 2)) == 2
    assert len(query(store, "SELECT DISTINCT code FROM taskmq_tasks WHERE state<>0")) == 12


def test_flood_does_not_delay_another_queue(store):
    enqueue(store, 40, partition="large")
    assert enqueue(store, queue="mail", priority=9) in claim(store, 1, ["q", "mail"])


@pytest.mark.parametrize("delay", [None, 0.5])
def test_block_ends_during_a_flood(store, delay):
    task_id = enqueue(store, ordered_by=1)
    store.settle(Settle(items=[Settlement(claim(store, 1)[task_id], Defer(delay=1_000_000))]))
    enqueue(store, 40, partition="large", delay=delay)
    store._clock.advance(1)
    assert task_id in claim(store, 2)


@pytest.mark.parametrize("seed", range(3))
def test_turns_keep_orders_whose_tasks_have_different_customers_and_priorities(store, seed):
    choose, waiting = random.Random(seed).choice, {}
    if seed == 2:
        store.configure_queues({"q": QueueConfig(order="aging", share="starts")}, overwrite=True)
    for customers in (["large"], ["large", "b", "c", None]):
        tasks = [TASK.using(partition=choose(customers), ordered_by=choose(range(20))) for _ in range(60)]
        messages = [
            task.using(priority=choose([0, 0, 5]), limit=choose([None, Limit("api", 3)])).message() for task in tasks
        ]
        enqueue_all(store, *messages)
        waiting |= {message.id: message for message in messages}
    while deliveries := list(claim(store, 4).values()):
        for task in deliveries:
            order = (message for message in waiting.values() if message.partition.code == task.partition)
            assert next(message for message in order if message.priority >= task.priority).id == task.id
            del waiting[task.id]
        acknowledge(store, deliveries)
    assert not waiting


def test_maintenance_promotes_a_flood_without_further_claims(store):
    enqueue(store, 40, partition="large")
    claim(store, 1)
    while store.maintain(Maintain(limit=5)).more:
        pass
    assert query(store, "SELECT 1 FROM taskmq_tasks WHERE state=0") == []


@pytest.mark.parametrize("start_server", [postgres_server, mariadb_server])
def test_store_and_doctor_name_the_migration_that_adds_the_time_of_unopened_steps(start_server):
    server = start_server()
    url = server.url(location := new_place(server))
    server.execute("ALTER TABLE taskmq_stages DROP COLUMN runnable_at", location)
    with App(url) as app:
        with pytest.raises(RecoverableConfigError, match="run taskmq migrate up"):
            enqueue(app.store, ordered_by=1)
        findings = [finding for finding in app.doctor(write=False) if finding.check == "schema"]
        assert [(finding.level, finding.fix) for finding in findings] == [("error", "run taskmq migrate up")]


@pytest.mark.parametrize("start_server", [postgres_server, mariadb_server])
def test_turns_read_neither_the_flood_nor_later_tasks(start_server, monkeypatch):
    monkeypatch.setattr(NetworkedSession, "batch", 5)
    server = start_server()
    location = new_place(server)
    with closing(open_store(server.url(location))) as producer:
        enqueue(producer, 2000, partition="large", ordered_by=1, delay="1d")
        enqueue(producer, 1500, partition="parallel", delay="1d")
        enqueue_all(producer, *(TASK.using(partition=n, delay="1d", priority=1).message() for n in range(1500)))
    server.execute("UPDATE taskmq_tasks SET due_at=0 WHERE priority=0", location)
    counts = rows_read(server, location, lambda store: claim(store, 2))
    (line_count,), (order_count,) = ([n for name, n in counts.items() if index in name] for index in TURN_INDEXES)
    assert 0 < line_count < 400
    assert 0 < order_count < 400
