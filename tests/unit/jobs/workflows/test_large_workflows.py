"""Workflows that are stored in several pieces, and steps that outlive their workflow."""

import itertools
from contextlib import suppress

import pytest

from taskmq import TaskState, optional
from taskmq._jobs.workflows import plan as plan_module
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack, Dead
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.stores.scenarios.kit import Kit
from tests.stores.scenarios.steps import _Shop


@pytest.fixture(params=WITH_CLUSTER)
def shop(request, tmp_path):
    with Kit(STORES[request.param], tmp_path) as kit:
        yield _Shop(kit)


def fan_out(shop):
    return [shop.note.using(ordered_by="record").step(number) for number in range(8)]


def fan_out_with_final_step(shop):
    return shop.size.using(after=fan_out(shop)).step("done")


def chains_in_one_order(shop):
    note = shop.note.using(ordered_by="record")
    first_steps = [note.step(number) for number in range(4)]
    return [note.using(after=step).step(4 + number) for number, step in enumerate(first_steps)]


SHAPES = [fan_out, fan_out_with_final_step, chains_in_one_order]


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("route", "piece_size"), [("start", 3), ("start", 1000), ("return", 3)])
def test_steps_enter_their_order_in_sequence(shop, shape, route, piece_size, monkeypatch):
    monkeypatch.setattr(plan_module, "ENQUEUE_BATCH", piece_size)
    sync = shop.app.task(name="sync", queue="q")(lambda: shape(shop))
    handle = shop.app.start(shape(shop)) if route == "start" else sync.enqueue()
    shop.work()
    assert (handle.state(), shop.ran) == (TaskState.SUCCEEDED, [*range(8)])


@pytest.mark.parametrize("shape", SHAPES)
def test_start_that_is_interrupted_at_any_call_is_completed_in_sequence(shop, shape, monkeypatch):
    monkeypatch.setattr(plan_module, "ENQUEUE_BATCH", 3)
    for allowed_calls in itertools.count(1):
        calls, handle = iter(range(allowed_calls)), None

        def interrupted(function, calls=calls):
            def call(*args):
                if next(calls, None) is None:
                    raise InterruptedError
                return function(*args)

            return call

        with monkeypatch.context() as patch, suppress(InterruptedError):
            patch.setattr(plan_module, "store_piece", interrupted(plan_module.store_piece))
            patch.setattr(plan_module.Plan, "_release", interrupted(plan_module.Plan._release))
            handle = shop.app.start(shape(shop), key=f"call-{allowed_calls}")
        shop.work()
        shop.recover_workflows()
        shop.work()
        repeated_handle = shop.app.start(shape(shop), key=f"call-{allowed_calls}")
        shop.work()
        assert (repeated_handle.state(), shop.ran) == (TaskState.SUCCEEDED, [*range(8)])
        shop.ran.clear()
        if handle is not None:
            break


@pytest.mark.parametrize("action", ["release", "skip_head"])
def test_failed_step_holds_its_order_after_its_workflow_is_deleted(shop, action):
    store, note = shop.kit.store, shop.note.using(partition="acme", ordered_by="acme/7")
    shop.app.queue("q").configure(on_dead="hold")
    root = shop.app.start([optional(note.step(shop.size.step("a")))])
    for outcome in (Ack(b"1"), Dead("invalid", "")):
        (delivery,) = store.claim(Claim(queues=["q"], limit=1, worker="w", runs=False)).deliveries
        store.settle(Settle(items=[Settlement(delivery=delivery, outcome=outcome)]))
    note.enqueue(2)
    shop.work()
    assert store.purge([root.id]) == 1
    shop.recover_workflows()
    assert (shop.work(), shop.app.get(delivery.id).state) == ([], TaskState.FAILED)
    assert getattr(shop.app.partition("q", "!acme/7"), action)()
    shop.recover_workflows()
    shop.work()
    assert shop.ran == ([1, 2] if action == "release" else [2])
    shop.recover_workflows()
    assert (store.get([delivery.id]), store.has_workflows()) == ([None], False)


def test_claim_that_comes_with_a_settlement_finds_or_announces_the_opened_steps(shop):
    """A burst worker exits after a claim that is empty and announces nothing."""
    shop.app.start(shop.note.using(after=shop.note.step(0)).step(1))
    store, claim = shop.app.store, Claim(queues=["q"], limit=5, worker="w", lease=10**7)
    (delivery,) = store.claim(claim).deliveries
    _, claimed = store.settle_and_claim(Settle(items=[Settlement(delivery, Ack())]), claim)
    assert claimed.deliveries or claimed.more
