"""Workers set aside the tasks that none of them can run, so that these tasks do not stop their customers."""

import time
from collections.abc import Iterator

import pytest

from taskmq import App, TaskState
from taskmq._stores.base import Claim
from taskmq._worker.core.unhandled import UnhandledTasks
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES

pytestmark = pytest.mark.simulated


@pytest.fixture
def old_app() -> Iterator[App]:
    with App("memory://", misfit_wait=120) as app:

        @app.task(name="ship")
        def ship() -> None:
            pass

        yield app


def _new_app(old_app: App) -> App:
    app = App("memory://")
    app._store = old_app.store
    app.task(name="ship")(lambda: None)
    app.task(name="translate")(lambda: None)
    return app


def test_unknown_handler_stops_no_other_task_and_runs_on_a_new_worker(old_app: App) -> None:
    unknown = old_app.ref("translate", partition="acme").enqueue()
    other = old_app.ref("ship", partition="acme").enqueue()
    with old_app.worker(), old_app.worker():
        other.result(timeout=30)
        time.sleep(600)
        assert unknown.info().epoch <= 2  # each worker has met the task at most once
        assert "translate" in old_app.why(unknown.id)
        with _new_app(old_app).worker():
            unknown.result(timeout=15)
    assert unknown.info().attempt == 1


def test_task_that_a_busy_worker_can_run_stays_in_its_partition(old_app: App) -> None:
    new_app = _new_app(old_app)
    new_app.task(name="export")(lambda: time.sleep(60))
    with new_app.worker(concurrency=1, prefetch=0):
        new_app.ref("export").enqueue()
        time.sleep(1)
        unknown = old_app.ref("translate", partition="acme").enqueue()
        with old_app.worker():
            time.sleep(30)
            assert unknown.info().state is TaskState.QUEUED


def test_outdated_arguments_stop_only_their_order_and_fail_after_the_wait(old_app: App) -> None:
    old_app.queue("default").configure(on_dead="continue")
    outdated = old_app.ref("ship", partition="acme", ordered_by="old").enqueue(express=True)
    follower = old_app.ref("ship", partition="acme", ordered_by="old").enqueue()
    other = old_app.ref("ship", partition="acme", ordered_by="new").enqueue()
    with old_app.worker():
        other.result(timeout=5)
        assert "express" in old_app.why(outdated.id)
        time.sleep(100)
        assert follower.info().state is TaskState.QUEUED
        follower.result(timeout=40)
    assert outdated.info().state is TaskState.FAILED


@pytest.mark.real_time
@pytest.mark.parametrize("kind", IMPLEMENTATIONS)
def test_returning_the_tasks_at_a_stop_claims_none(kind, tmp_path):
    with App("memory://") as app:
        app._store = store = STORES[kind](FakeClock(), tmp_path)
        handles = [app.ref("book", ordered_by=number).enqueue() for number in range(120)]
        unhandled = UnhandledTasks("w", ["ship"])
        unhandled.pairs, unhandled.set_aside = (("book", ""),), (("default", "book", ""),)
        claim = Claim(queues=["default"], limit=1, worker="w", without=unhandled.pairs, set_aside=unhandled.set_aside)
        while store.claim(claim).more:
            pass
        other = app.ref("ship").enqueue()
        assert app.partition("default", "!0").info().blocked_until > store.now()
        unhandled.return_set_aside_tasks(store)
        assert {(info.blocked_until or 0) <= store.now() for info in store.partitions("default")} == {True}
        assert {handle.info().epoch for handle in (*handles, other)} == {0}


def test_stopping_worker_ends_the_blocks_that_it_has_asked_for(old_app: App) -> None:
    old_app.ref("translate", ordered_by="book").enqueue()
    with old_app.worker():
        time.sleep(30)
        assert old_app.partition("default", "!book").info().blocked_until > old_app.store.now()
    assert (old_app.partition("default", "!book").info().blocked_until or 0) <= old_app.store.now()
