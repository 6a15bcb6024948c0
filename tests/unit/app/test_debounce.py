"""The ``debounce`` option and ``key_until="started"``, as applications use them."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Debounce, InvalidArgument, TaskState, current
from taskmq._stores.facts import BROKER_WITH_STATE
from taskmq._utils.clock import SystemClock
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES, rabbitmq
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

SOON = Debounce("k", wait="5s")


def test_handler_computes_its_debounce_from_the_arguments(app: App) -> None:
    runs = []

    @app.task(debounce=lambda user: Debounce(user, wait="5s", max_wait="12s"))
    def reindex(user: int, version: int) -> None:
        runs.append((user, version))

    with Sandbox(app) as tasks:
        reindex.enqueue(8, 0)
        for version in range(5):
            reindex.enqueue(7, version)
            tasks.assert_enqueued(reindex, 7, version)
            tasks.run("4s")
        tasks.run("1s")
        assert runs == [(8, 0), (7, 2), (7, 4)]
        reindex.using(debounce=None).enqueue(7, 9)
        assert tasks.run() == 1


def test_longest_key_and_an_own_ordered_partition_are_accepted(app: App) -> None:
    long = app.ref("h" * 128, debounce=Debounce("é" * 127, 5))
    assert long.enqueue(1).id == long.enqueue(2).id
    assert app.ref("h", debounce=SOON, ordered_by="x").enqueue().info().partition == "!x"


def test_steps_and_ticks_ignore_the_debounce_of_their_handler(app: App) -> None:
    task = app.task(name="h", debounce=SOON)(lambda n: n)
    with Sandbox(app) as tasks:
        assert app.start([task.step(1), task.step(2)]).result() == [1, 2]
        app.schedule("tick", task.message(3), every="1s")
        assert tasks.run("3s") == 3


def test_apply_and_eager_run_every_call_immediately() -> None:
    with App("memory://", eager=True) as app:
        task = app.task(name="h", debounce=SOON)(lambda n: n)
        assert [task.enqueue(1).info().result, task.enqueue(2).info().result, task.apply(3)] == [1, 2, 3]


@pytest.mark.parametrize("name", IMPLEMENTATIONS)
def test_concurrent_calls_never_lose_the_last_one_or_overlap(name: str, app: App, tmp_path: Path) -> None:
    clock = FakeClock(SystemClock().now())
    app._store = STORES[name](clock, tmp_path)
    seen: dict[int, list[int]] = {0: [], 1: []}
    locks = {key: threading.Lock() for key in seen}

    @app.task(debounce=lambda key: Debounce(key, wait=0.001))
    def store(key: int, version: int) -> None:
        assert locks[key].acquire(blocking=False)
        seen[key].append(version)
        locks[key].release()

    def produce(key: int) -> None:
        for version in range(30):
            store.enqueue(key, version)
            clock.advance(0.001)

    with app.worker(concurrency=4) as worker:
        with ThreadPoolExecutor() as pool:
            list(pool.map(produce, seen))
        until(lambda: all(versions[-1:] == [29] for versions in seen.values()))
    assert all(versions == sorted(set(versions)) for versions in seen.values())
    assert worker.stats.failed == 0


@pytest.mark.parametrize("name", IMPLEMENTATIONS)
def test_message_to_a_waiting_task_survives_its_replacement(name: str, app: App, tmp_path: Path) -> None:
    app._store = store = STORES[name](FakeClock(), tmp_path)
    task = app.ref("h", debounce=SOON)
    handle = task.enqueue(1)
    handle.send("approval", True)
    task.enqueue(2)
    assert "message:approval" in store.load_checkpoints([handle.id])[0]


def test_key_until_started_accepts_a_call_during_the_run(app: App) -> None:
    @app.task(key="k", key_until="started")
    def sync() -> list[bool]:
        return [sync.enqueue().duplicate for _ in range(2)] if current().task_id == first.id else []

    with Sandbox(app) as tasks:
        first = sync.enqueue()
        assert sync.enqueue().duplicate
        assert (tasks.run(), first.result()) == (2, [False, True])


def test_replaced_task_is_not_reported_as_aborted(tmp_path: Path) -> None:
    with App(f"sqlite:///{tmp_path}/q.db") as app:
        app.on("aborted")(lambda task: None)
        task = app.ref("h", debounce=SOON)
        task.enqueue(1)
        assert task.enqueue(2).info().state is TaskState.SCHEDULED
        assert [info.args for info in app.tasks()] == [[2]]


# ── bad input ──


@pytest.mark.parametrize(
    ("arguments", "match"),
    [
        ({"key": ""}, "debounce key"),
        ({"key": "a\x1fb"}, "debounce key"),
        ({"key": "k" * 256}, "256 bytes; 255 are allowed"),
        ({"wait": 0}, "debounce wait 0"),
        ({"wait": "soon"}, "debounce wait 'soon'"),
        ({"max_wait": 1}, "max_wait 1 is shorter than wait 5"),
    ],
)
def test_invalid_debounce_is_rejected(arguments: dict[str, Any], match: str) -> None:
    with pytest.raises(InvalidArgument, match=match):
        Debounce(**{"key": "k", "wait": 5} | arguments)


@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"debounce": "5s"}, "is not a Debounce"),
        ({"key": "k"}, "key and debounce are mutually exclusive"),
        ({"delay": 1}, "debounce sets the start time"),
        ({"expires": 60}, "the last call would be dropped"),
        ({"deadline": 60}, "the last call would be dropped"),
        ({"external_id": "x"}, "debounce and external_id"),
        ({"debounce": None, "key": "k", "key_until": "started", "key_ttl": 5}, "key_ttl are mutually exclusive"),
    ],
)
def test_conflicting_option_is_rejected(app: App, options: dict[str, Any], match: str) -> None:
    with pytest.raises(InvalidArgument, match=match):
        app.ref("h", **{"debounce": SOON} | options).enqueue()
    assert list(app.tasks()) == []


def test_schedules_and_workflows_reject_an_explicit_debounce(app: App) -> None:
    task = app.task(name="h")(lambda: None)
    with pytest.raises(InvalidArgument, match="takes no debounce"):
        app.schedule("tick", task.using(debounce=SOON).message(), every=5)
    with pytest.raises(InvalidArgument, match="takes no debounce"):
        task.using(debounce=SOON).step()
    with pytest.raises(InvalidArgument, match="takes no debounce"):
        app.start(task.step(), debounce=SOON)
    with pytest.raises(InvalidArgument, match="takes no key_until"):
        app.start(task.step(), key="k", key_until="started")


OPTIONS = pytest.mark.parametrize("options", [{"debounce": SOON}, {"key": "k", "key_until": "started"}])


@OPTIONS
def test_connection_is_rejected(options: dict[str, Any], tmp_path: Path) -> None:
    with (
        App(f"sqlite:///{tmp_path}/q.db") as app,
        closing(sqlite3.connect(tmp_path / "q.db")) as connection,
        pytest.raises(InvalidArgument, match="enqueue after the commit"),
    ):
        app.ref("h", connection=connection, **options).enqueue()


@OPTIONS
def test_third_party_store_without_the_capability_rejects_the_call(app: App, options: dict[str, Any]) -> None:
    app.store.facts = BROKER_WITH_STATE
    with pytest.raises(InvalidArgument, match="the store memory does not support"):
        app.ref("h", **options).enqueue()


@GROUP
@OPTIONS
def test_rabbitmq_rejects_the_call(app: App, options: dict[str, Any], tmp_path: Path) -> None:
    app._store = rabbitmq(FakeClock(), tmp_path)
    with pytest.raises(InvalidArgument, match="does not support"):
        app.ref("h", **options).enqueue()


def test_shorter_max_wait_makes_the_waiting_task_due(app):
    with Sandbox(app) as sandbox:
        app.task(name="index")(lambda version: None)
        app.ref("index", debounce=Debounce("k", wait=60)).enqueue(1)
        assert sandbox.run("10s") == 0
        app.ref("index", debounce=Debounce("k", wait=1, max_wait=5)).enqueue(2)
        assert sandbox.run() == 1
