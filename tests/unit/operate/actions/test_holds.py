"""A failed task holds its order with default settings, until it can no longer be retried."""

from contextlib import closing

import pytest

from taskmq import App, Dead, Debounce, QueueConfig, TaskState, current
from taskmq._operate.why.explain import why
from taskmq._stores.common import queue_config
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES

pytestmark = pytest.mark.parametrize("store_name", ["sqlite", "postgresql", "mariadb", "redis", "redis-cluster"])


class Shop:
    def __init__(self, store, **settings):
        self.app, self.stages = App("memory://", **settings), []
        self.app._store = store

        @self.app.task(name="process", ordered_by=lambda parcel, **_: parcel)
        def process(parcel: str, stage: str) -> None:
            if stage == "bad":
                raise Dead("no address")
            self.stages.append(stage)

        @self.app.task(name="upload")
        def upload(kind: str) -> object:
            return (
                process.step("7", "bad")
                if kind == "step"
                else current().spawn("edit", process.message("7", "bad")).result()
            )

        self.process, self.upload = process, upload

    def run(self):
        with self.app.worker(concurrency=2) as worker:
            assert worker.drain(30)
        return self.stages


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
    # A parent retries its failed child later.
    assert (shop.run(), first.state()) == ([], TaskState.RETRYING if failure == "child" else TaskState.FAILED)
    if call == "replace":
        shop.process.using(key="offer", replace=True).enqueue("7", "corrected")
    else:
        task.cancel_key("offer")
    assert shop.run() == ["ship", "corrected"][: 1 + (call == "replace")]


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
