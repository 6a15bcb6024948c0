"""The fast path (_stores/sql/operations/fast_path.py) avoids lock waits and conflicts."""

import threading
import time
from collections.abc import Sequence

import pytest

from taskmq import App
from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Claim, Enqueue, Maintain, Settle, Settlement, Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.operations import workflows
from taskmq._stores.sql.operations.fast_path import FastPath
from taskmq.outcome import Ack, Retry
from tests.stores.sql.helpers import acknowledge, claim, enqueue, lock_rows, message, work_off
from tests.support.sql_servers import PostgresServer


def test_ack_does_not_wait_for_queue_lock(server: PostgresServer, url: str, store: Store) -> None:
    enqueue(store, 3)
    deliveries = claim(store)
    with lock_rows(server, url, "taskmq_queues"):
        assert acknowledge(store, deliveries) == [True] * 3
    assert store.stats(["q"])[0].running == 0


def test_batch_step_ack_does_not_wait_for_queue_lock(server: PostgresServer, url: str, store: Store) -> None:
    """Steps finish while the queue is locked, and the claim sent with the last one returns the callback."""
    with App(url) as app:
        member, callback = app.ref("h", queue="q"), app.ref("callback", queue="q")
        app.start(callback.using(after=[member.step(n) for n in range(6)]).step())
    deliveries = claim(store)
    assert acknowledge(store, deliveries[:1]) == [True]
    with lock_rows(server, url, "taskmq_queues"):
        assert acknowledge(store, deliveries[1:4]) == [True] * 3
    assert acknowledge(store, [deliveries[4], deliveries[4], deliveries[1]]) == [True, False, False]
    settle = Settle(items=[Settlement(deliveries[5], Ack())])
    results, claimed = store.settle_and_claim(settle, Claim(queues=["q"], limit=5, worker="w"))
    assert (results, [delivery.handler for delivery in claimed.deliveries]) == ([True], ["callback"])


def test_a_step_is_counted_though_its_stage_was_just_forgotten(
    url: str, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The callback comes although another thread changes what is remembered of stages just before the members end."""
    with App(url) as app:
        member, callback = app.ref("h", queue="q"), app.ref("callback", queue="q")
        app.start(callback.using(after=[member.step(n) for n in range(3)]).step())
    deliveries = claim(store)
    assert acknowledge(store, deliveries[:1]) == [True]
    prepare = FastPath.prepare

    def then_forget(path: FastPath, items: Sequence[Settlement], claim_params: Claim | None) -> object:
        successes = prepare(path, items, claim_params)
        workflows._stage_cache.clear()
        return successes

    monkeypatch.setattr(FastPath, "prepare", then_forget)
    assert acknowledge(store, deliveries[1:]) == [True, True]
    assert [delivery.handler for delivery in claim(store)] == ["callback"]


def test_reaper_skips_locked_task(server: PostgresServer, url: str, store: Store) -> None:
    enqueue(store)
    store.claim(Claim(queues=["q"], limit=1, worker="w", lease=1))
    time.sleep(0.01)
    with lock_rows(server, url, "taskmq_tasks"):
        assert store.maintain(Maintain()).reaped == 0
    assert store.maintain(Maintain()).reaped == 1


def test_a_success_after_the_lease_is_refused(store: Store) -> None:
    enqueue(store)
    stale = store.claim(Claim(queues=["q"], limit=1, worker="w", lease=1)).deliveries
    time.sleep(0.01)
    redelivered = claim(store)
    assert acknowledge(store, stale) == [False]
    assert acknowledge(store, redelivered) == [True]


def test_a_success_counts_once(store: Store) -> None:
    enqueue(store)
    (delivery,) = claim(store)
    assert acknowledge(store, [delivery, delivery]) == [True, False]
    assert store.stats(["q"])[0].running == 0


def test_ineligible_tasks_use_general_path(store: Store) -> None:
    """One call settles plain tasks, a keyed task and a retry, and also claims."""
    store.enqueue(Enqueue(messages=[message(key='a "quoted" {key}, with \\ all of it'), message(), message()]))
    deliveries = claim(store, 2)
    retry = Settlement(deliveries[1], Retry(delay=0))
    results, claimed = store.settle_and_claim(
        Settle(items=[Settlement(deliveries[0], Ack()), retry]), Claim(queues=["q"], limit=5, worker="w")
    )
    assert results == [True, True]
    assert len(claimed.deliveries) == 2
    keyed = message(key='a "quoted" {key}, with \\ all of it')
    assert store.enqueue(Enqueue(messages=[keyed]))[0].duplicate
    assert acknowledge(store, claimed.deliveries) == [True, True]


def test_partition_switches_queue_to_general_path(store: Store) -> None:
    enqueue(store, 5)
    first = claim(store, 2)
    store.enqueue(Enqueue(messages=[message(partition="!p"), message(partition="!p")]))
    enqueue(store, 2)
    remaining = claim(store, 10)
    assert len({delivery.id for delivery in [*first, *remaining]}) == len(first) + len(remaining) == 2 + 7
    assert all(acknowledge(store, [*first, *remaining]))
    enqueue(store, 2)
    assert len(work_off(store)) == 2


@pytest.mark.parametrize("claimers", [6])
def test_max_running_is_enforced_on_fast_path(url: str, claimers: int) -> None:
    """Six claimers of a queue with ``max_running=3`` never hold more, and its counts come out even."""
    store = open_store(url)
    store.configure_queues({"q": QueueConfig(max_running=3)})
    enqueue(store, 150)
    running_count, peak, done, guard = 0, 0, 0, threading.Lock()

    def work() -> None:
        nonlocal running_count, peak, done
        own = open_store(url)
        while done < 150:
            deliveries = claim(own, 2)
            with guard:
                running_count += len(deliveries)
                peak = max(peak, running_count)
            with guard:
                running_count -= len(deliveries)
                done += len(deliveries)
            assert all(acknowledge(own, deliveries))
        own.close()

    threads = [threading.Thread(target=work) for _ in range(claimers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    stats = store.stats(["q"])[0]
    assert (peak <= 3, done, stats.running, stats.ready) == (True, 150, 0, 0)
    store.close()
