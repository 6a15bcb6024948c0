"""Acknowledged messages stay removed, although a broker channel delays commands once 32 of them are pending."""

import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

from taskmq import App, Retry, current, outcome
from taskmq._stores.amqp import connection, queue_registry, settling
from taskmq._stores.amqp.topology import MAX_RETURNS
from taskmq._stores.base import Claim, Settle, Settlement
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP
HOUR = 3_600_000_000
TASKS = 100
ORDERED_TASKS = 350
"""More than 32 for each of the 8 shards, and fewer than the 64 that a shard delivers at a time."""


@pytest.fixture
def open_app(monkeypatch):
    """Return a function that opens another app in the test's namespace."""
    monkeypatch.setattr(settling, "ACK_FLUSH_TIMEOUT", 60)
    monkeypatch.setattr(connection, "FLUSH_TIMEOUT", 60)
    namespace = uuid.uuid4().hex

    def open_():
        return closing(App(rabbitmq_server().url(), namespace=namespace))

    yield open_
    with open_() as app:
        app.store.flush()


def claim(store, count, claim_size=TASKS):
    """Wait for ``count`` deliveries, and return them."""
    deliveries, params = [], Claim(queues=["default"], limit=claim_size, worker="w", lease=HOUR)
    until(lambda: deliveries.extend(store.claim(params).deliveries) or len(deliveries) >= count)
    return deliveries


def settle(store, deliveries, ending):
    assert all(store.settle(Settle(items=[Settlement(delivery, ending) for delivery in deliveries])))


@pytest.mark.parametrize("seed", range(1))
def test_dead_letters_match_a_model_through_listings_replays_and_deletions(open_app, seed):
    rng, replayed_ids = random.Random(seed), []
    with open_app() as app:
        store = app.store
        failed_ids = sorted(app.ref("send").enqueue().id for _ in range(TASKS))
        settle(store, claim(store, TASKS), outcome.Dead("permanent", "OSError"))
        for _ in range(3 * MAX_RETURNS):
            task_id, action = rng.choice(failed_ids), rng.choice(["list", "replay", "delete"])
            if action == "replay":
                assert store.replay([task_id]) == [True]
                replayed_ids.append(task_id)
            elif action == "delete":
                assert store.purge([task_id]) == 1
            if action != "list":
                failed_ids.remove(task_id)
            assert sorted(task.id for task in store._dead_letters()) == failed_ids

        assert all(store.replay(failed_ids))
        assert store._dead_letters() == []
        expected_ids = sorted(replayed_ids + failed_ids)
        assert sorted(delivery.id for delivery in claim(store, len(expected_ids))) == expected_ids


def test_concurrent_readers_see_every_dead_letter(open_app):
    with open_app() as app, open_app() as other_app, ThreadPoolExecutor(3) as pool:
        failed_ids = [app.ref("send").enqueue().id for _ in range(TASKS)]
        settle(app.store, claim(app.store, TASKS), outcome.Dead("permanent", "OSError"))
        stores = [app.store, app.store, other_app.store] * 2
        assert list(pool.map(lambda store: len(store._dead_letters()), stores)) == [TASKS] * len(stores)

        listings = [pool.submit(store._dead_letters) for store in stores]
        assert all(app.store.replay(failed_ids))
        assert {len(listing.result()) for listing in listings} <= {0, TASKS}


@contextmanager
def slow_disk():
    """Make the broker write the log of its quorum queues only about every 100 ms."""
    loop = (
        "fun Loop() -> sys:suspend(ra_log_wal), timer:sleep(100), sys:resume(ra_log_wal), "
        "receive stop -> ok after 0 -> Loop() end end"
    )
    rabbitmq_server().evaluate(f"register(slow_disk, spawn({loop}))")
    try:
        yield
    finally:
        rabbitmq_server().evaluate("slow_disk ! stop")


def assert_no_task_returns(open_app):
    with open_app() as app:
        assert (app.store.stats(["default"])[0].ready, len(app.store._dead_letters())) == (0, 0)


@pytest.mark.parametrize("kind", ["plain", "last-attempt", "ordered"])
def test_tasks_that_finish_during_a_shutdown_do_not_return(open_app, kind):
    count, started_ids, may_finish = ORDERED_TASKS, [], threading.Event()
    with open_app() as app:
        app.queue("default").configure(on_dead="continue")

        @app.task(name="send", retry=Retry(max_attempts=1 if kind == "last-attempt" else 3))
        def send():
            started_ids.append(current().task_id)
            may_finish.wait()

        for number in range(count):
            send.using(ordered_by=str(number) if kind == "ordered" else None).enqueue()
        with ExitStack() as stack:
            with app.worker(concurrency=count):
                until(lambda: len(started_ids) == count)
                stack.enter_context(slow_disk())
                threading.Timer(0.5, may_finish.set).start()  # by then, the worker has stopped claiming
            app.close()
    assert_no_task_returns(open_app)


@pytest.mark.parametrize("claim_size", [10, TASKS], ids=["polled", "prefetched"])
def test_tasks_that_are_settled_just_before_the_store_closes_do_not_return(open_app, claim_size):
    with open_app() as app:
        for _ in range(TASKS):
            app.ref("send").enqueue()
        deliveries = claim(app.store, TASKS, claim_size)
        with slow_disk():
            for delivery in deliveries:
                settle(app.store, [delivery], outcome.Ack())
            app.close()
    assert_no_task_returns(open_app)


def test_tasks_that_are_settled_just_before_their_shard_is_released_do_not_return(open_app):
    with open_app() as app:
        app.queue("default").configure(on_dead="continue")
        store = app.store
        for number in range(ORDERED_TASKS):
            app.ref("send").using(ordered_by=str(number)).enqueue()
        deliveries = claim(store, ORDERED_TASKS)
        with slow_disk():
            settle(store, deliveries, outcome.Ack())
            store._work_link.do(store._shards.serve, ())  # as for a pause or a handover
    assert_no_task_returns(open_app)


def test_flushing_does_not_strand_the_queue_registry_in_its_relay(open_app, monkeypatch):
    monkeypatch.setattr(queue_registry, "MIN_RELIABLE_RELAY_VERSION", (0,))
    with open_app() as app, ThreadPoolExecutor(4) as pool:
        store = app.store
        store._work_link.connect()

        def flush():
            store._has_unflushed_acks = True
            store._flush_acks()

        app.ref("send").enqueue()
        for _ in range(40 * MAX_RETURNS):
            flushes = [pool.submit(flush) for _ in range(4)]
            store._queue_registry.change(lambda contents: False)
            for future in flushes:
                future.result()
        assert store.queue_names() == ["default"]


def test_next_task_of_an_order_waits_until_the_broker_has_stored_the_acknowledgement(open_app):
    """After a crash, the broker would otherwise deliver finished tasks again, behind their successors."""
    with open_app() as app:
        app.store.change_queue("default", {"on_dead": "continue"})
        app.enqueue_many(app.ref("edit").using(ordered_by="document").message(number) for number in range(2))
        (first,) = claim(app.store, 1)
        settle = Settle(items=[Settlement(first, outcome.Ack())])
        rabbitmq_server().evaluate("sys:suspend(ra_log_wal)")  # as if the disk had stalled
        with ThreadPoolExecutor(1) as pool:
            try:
                settling_call = pool.submit(app.store.settle, settle)
                time.sleep(0.5)
                early_deliveries = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
            finally:
                rabbitmq_server().evaluate("sys:resume(ra_log_wal)")
            settling_call.result()
        assert list(early_deliveries) == []
        assert len(claim(app.store, 1)) == 1
