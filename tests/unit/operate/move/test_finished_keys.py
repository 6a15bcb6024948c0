"""A move keeps the idempotency keys of finished tasks."""

from contextlib import ExitStack, closing
from datetime import UTC, datetime
from itertools import pairwise

import pytest

from taskmq import App, IdempotencyConflict, TaskState
from taskmq._operate.move.run import Move
from taskmq._worker.execution.loop import LoopThread
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.unit.operate.actions.shop import Shop
from tests.unit.operate.move.moves import RING, Killed

DUE = datetime(2020, 1, 1, tzinfo=UTC)
on_memory = pytest.mark.parametrize("shops", [("memory", "memory")], indirect=True)


@pytest.fixture(params=list(pairwise(RING)), ids="-".join)
def shops(request, tmp_path_factory):
    clock, loop = FakeClock(), LoopThread()
    with ExitStack() as stack:
        apps = [stack.enter_context(closing(App("memory://", lease="1h"))) for _ in request.param]
        for app, kind in zip(apps, request.param, strict=True):
            app._store = STORES[kind](clock, tmp_path_factory.mktemp("keys"))
        yield [Shop(app, clock, loop) for app in apps]
    loop.stop(10)


def move(old, new):
    Move(old.store, new.store, batch=2, sleep=old.clock.advance).run()


def call_all(shop, trace):
    part = shop.part.using(headers={"trace": trace})
    shop.broken.add("failed")
    return [
        shop.document.using(key="steps").enqueue("steps"),
        shop.app.start([shop.part.step("step")], key="workflow", queue="default"),
        part.using(key="plain", partition="acme", ordered_by="account").enqueue("plain"),
        part.using(key="reminder", replace=True, run_after=DUE).enqueue("reminder"),
        part.using(key="without record", key_ttl="1h", retention=0).enqueue("without record"),
        part.using(key="failed").enqueue("failed"),
    ]


def test_repeated_calls_are_duplicates_until_the_keys_end(shops):
    old, new = shops
    handles = call_all(old, "first")
    old.finish()
    move(old, new)
    move(old, new)
    repeats = call_all(new, "second")
    assert [(handle.id, handle.duplicate) for handle in repeats] == [(handle.id, True) for handle in handles]
    assert [handle.result(0) for handle in repeats[:3]] == [[None], [None], None]
    with pytest.raises(IdempotencyConflict):
        new.part.using(key="plain").enqueue("other")
    new.finish()
    assert (new.calls, list(new.app.tasks(state="failed"))) == ([], [])
    new.poll(8 * 86400)
    assert not any(handle.duplicate for handle in call_all(new, "third"))


@on_memory
def test_failed_task_still_moves_after_its_retry(shops):
    old, new = shops
    old.broken.add("a")
    handle = old.part.using(key="a").enqueue("a")
    old.finish()
    move(old, new)
    assert handle.retry()
    move(old, new)
    new.finish()
    assert new.calls == ["a"]


@on_memory
def test_only_a_repeated_call_at_the_target_is_cancelled(shops):
    old, new = shops
    for key in ("same", "other"):
        old.part.using(key=key).enqueue("old")
    old.finish()
    new.part.using(key="same").enqueue("old")
    new.part.using(key="other").enqueue("new")
    move(old, new)
    new.finish()
    assert new.calls == ["new"]


@on_memory
def test_killed_move_leaves_no_copy_that_runs(shops, monkeypatch):
    def kill(results):
        raise Killed

    old, new = shops
    handle = old.part.using(key="a").enqueue("a")
    old.finish()
    with monkeypatch.context() as patch:
        patch.setattr(new.store, "succeed_copies", kill)
        with pytest.raises(Killed):
            move(old, new)
    new.app.queue("parts").resume()
    new.finish()
    move(old, new)
    assert (new.calls, new.app.handle(handle.id).state()) == ([], TaskState.SUCCEEDED)
