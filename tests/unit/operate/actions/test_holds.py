"""A failed task holds its order with default settings, until it can no longer be retried."""

from contextlib import closing

import pytest

from taskmq import (
    Debounce,
    IdempotencyConflict,
    QueueConfig,
    TaskState,
)
from taskmq._operate.why.explain import why
from taskmq._stores.common import queue_config
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.stores.sql.fleet_kit import add_live_worker
from tests.unit.operate.actions.parcel_shop import Shop


@pytest.fixture(params=IMPLEMENTATIONS)
def store_name(request):
    return request.param


@pytest.fixture
def store(store_name, tmp_path_factory):
    with closing(STORES[store_name](FakeClock(), tmp_path_factory.mktemp("holds"))) as store:
        yield store


@pytest.mark.parametrize("was_paused", [False, True])
def test_failed_task_holds_its_order_in_a_queue_without_settings(store, was_paused):
    shop = Shop(store)
    if was_paused:
        store.pause_queue("default", True)
        store.pause_queue("default", False)
    shop.process.using(partition="acme").enqueue("7", "bad")
    waiting_handle = shop.process.using(partition="bolt").enqueue("7", "ship")
    shop.process.using(partition="bolt").enqueue("8", "other")
    assert shop.run() == ["other"]
    assert "of the customer acme, who shares that order" in why(store, waiting_handle.info())


def test_order_of_a_debounce_key_continues(store):
    shop = Shop(store)
    debounced = shop.process.using(ordered_by=None, debounce=Debounce("7", "1s"))
    for stage in ("bad", "ship"):
        debounced.enqueue("7", stage)
        store._clock.advance(2)
        shop.run()
    assert shop.stages == ["ship"]


@pytest.mark.parametrize("call", ["replace", "cancel_key"])
@pytest.mark.parametrize("failure", ["task", "step", "child"])
def test_replacing_a_failed_job_ends_its_hold(store, call, failure):
    shop = Shop(store)
    task, arguments = (shop.process, ("7", "bad")) if failure == "task" else (shop.upload, (failure,))
    first = task.using(key="offer", replace=True).enqueue(*arguments)
    shop.run()
    shop.process.enqueue("7", "ship")
    assert (shop.run(), first.state()) == ([], TaskState.FAILED)
    if call == "replace":
        shop.process.using(key="offer", replace=True).enqueue("8", "corrected")
    else:
        task.cancel_key("offer")
    assert sorted(shop.run(), reverse=True) == ["ship", "corrected"][: 1 + (call == "replace")]


@pytest.mark.parametrize("customer", [None, "acme"])
@pytest.mark.parametrize("remedy", ["cancel", "cancel_key"])
def test_replacement_is_rejected_if_the_held_tasks_would_run_before_it(store, customer, remedy):
    shop = Shop(store)
    process = shop.process.using(partition=customer) if customer else shop.process
    pack = process.using(key="pack-7", replace=True)
    pack.enqueue("7", "bad")
    ship = process.enqueue("7", "ship")
    shop.run()
    with pytest.raises(IdempotencyConflict, match="would run before its replacement: cancel them"):
        pack.enqueue("7", "pack")
    assert shop.run() == []
    ship.cancel() if remedy == "cancel" else pack.cancel_key("pack-7")
    pack.enqueue("7", "pack")
    process.enqueue("7", "ship again")
    assert shop.run() == ["ship", "pack", "ship again"][remedy == "cancel" :]


@pytest.mark.parametrize("store_name", [*IMPLEMENTATIONS, "postgresql", "mariadb"])
@pytest.mark.parametrize("delay", [None, 1])
def test_replacement_is_rejected_before_any_claim_has_seen_the_held_task(store, store_name, delay):
    shop = Shop(store)
    pack = shop.process.using(key="pack-7", replace=True)
    pack.enqueue("7", "bad")
    shop.run()
    if store_name in ("postgresql", "mariadb"):
        add_live_worker(store)  # so that an enqueue takes no lock
    shop.process.using(delay=delay).enqueue("7", "ship")
    store._clock.advance(2)
    with pytest.raises(IdempotencyConflict, match="would run before its replacement"):
        pack.enqueue("7", "pack")
    assert shop.run() == []


@pytest.mark.parametrize(
    ("kind", "stages", "state"),
    [
        ("refund", ["refund"], TaskState.FAILED),
        ("nested refund", ["refund"], TaskState.FAILED),
        ("optional", ["next"], TaskState.SUCCEEDED),
        ("optional value", [], TaskState.SUCCEEDED),
        ("child refund", ["refund"], TaskState.SUCCEEDED),
        ("child nested", ["refund"], TaskState.SUCCEEDED),
    ],
)
def test_failure_that_its_job_handles_holds_nothing(store, kind, stages, state):
    shop = Shop(store)
    job = shop.start(kind)
    assert (shop.run(), job.state()) == (stages, state)
    shop.process.enqueue("7", "later")
    assert shop.run() == [*stages, "later"]


@pytest.mark.parametrize("action", ["retry", "cancel"])
@pytest.mark.parametrize("kind", ["plain", "late", "child both", "child second"])
def test_job_behind_its_own_hold_fails_and_holds_until_it_is_retried_or_cancelled(store, kind, action):
    shop = Shop(store)
    job = shop.start(kind)
    shop.finish()
    shop.process.enqueue("7", "later")
    assert (shop.finish(), job.state(), job.info().replays) == ([], TaskState.FAILED, 0)
    assert "no address" in job.info().error
    shop.is_fixed = True
    getattr(job, action)()
    if action == "retry":
        assert (shop.finish(), job.state()) == (["bad", "next", "later"], TaskState.SUCCEEDED)
    else:
        assert shop.finish() == ["later"]


def test_cancelling_a_waiting_job_ends_its_hold(store):
    shop = Shop(store)
    job = shop.app.start([shop.process.step("7", "bad"), shop.report.using(delay="1h").step([])])
    shop.run()
    shop.process.enqueue("7", "later")
    assert (shop.run(), job.state()) == ([], TaskState.WAITING)
    job.cancel()
    assert shop.run() == ["later"]


@pytest.mark.parametrize(
    ("stored_by", "declared", "on_dead"),
    [
        ("1.6", None, "hold"),
        ("1.6", QueueConfig(weight=2), "hold"),
        ("1.6", QueueConfig(on_dead="continue"), "continue"),
        ("an operator of 1.6", None, "continue"),
        ("another app", None, "continue"),
    ],
)
def test_worker_replaces_only_the_default_that_an_earlier_release_has_stored(
    store, monkeypatch, stored_by, declared, on_dead
):
    with monkeypatch.context() as patch:
        if stored_by != "another app":
            patch.setattr(queue_config.StoredConfig, "marks", lambda stored: {"marked": sorted(stored.marked)})
        store.configure_queues({"default": QueueConfig(weight=3, on_dead="continue")})
        if stored_by == "an operator of 1.6":
            store.change_queue("default", {"on_dead": "continue"})
    shop = Shop(store, queues={"default": declared} if declared else {})
    for stage in ("bad", "ship"):
        shop.process.enqueue("7", stage)
    assert shop.run() == (["ship"] if on_dead == "continue" else [])
    assert store.stats()[0].config.on_dead == on_dead
