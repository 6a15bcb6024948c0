"""Workflows as users write them, run by workers."""

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, QueueFull, Retry, TaskFailed, TaskState, current, ended, failed
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._stores.registry import open_store
from taskmq._stores.sql.operations.workflows import schedule_review
from taskmq.errors import IdempotencyConflict, OutcomeUnknown, TransportUnavailable
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.support.signals import TIMEOUT


class Shop:
    """An app with the handlers of the manual, on any store."""

    def __init__(self, store: str, folder: Path) -> None:
        self.app = app = App("memory://", misfit_wait=0)
        app._store = STORES[store](None, folder)  # type: ignore[arg-type]  # the real clock
        self.declined = False
        self.ran: list[str] = []

        @app.task
        def fetch(order: int) -> dict[str, int]:
            self.ran.append("fetch")
            return {"order": order}

        @app.task(retry=Retry(max_attempts=1))
        def charge(order: dict[str, int]) -> str:
            self.ran.append("charge")
            if self.declined:
                raise ValueError("CardDeclined")
            return f"receipt {order['order']}"

        @app.task
        def pack(order: dict[str, int], gift: bool = False) -> int:
            return order["order"] * 10 + gift

        @app.task(queue="parcels")
        def ship(receipt: str, parcel: int) -> str:
            return f"{receipt}, parcel {parcel}"

        @app.task
        def refund(order: int) -> str:
            return f"refund {order}"

        @app.task
        async def resize(photo: str) -> int:
            return len(photo)

        @app.task
        def add_up(sizes: list[int]) -> int:
            return sum(sizes)

        @app.task
        def thumbnails(album: str) -> list[int]:
            return [resize.step(photo) for photo in album.split()]

        self.fetch, self.charge, self.pack, self.ship = fetch, charge, pack, ship
        self.refund, self.resize, self.add_up, self.thumbnails = refund, resize, add_up, thumbnails


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    new_shop = Shop("memory", tmp_path)
    yield new_shop
    new_shop.app.close()


@pytest.mark.parametrize("store", WITH_CLUSTER)
def test_the_workflows_of_the_manual_give_their_results(store: str, tmp_path: Path) -> None:
    """Chain, group, diamond, returned steps, and steps after a failure or an end have the right results and states."""
    folder = tmp_path / f"q{abs(hash(tmp_path)):x}"
    folder.mkdir()
    shop = Shop(store, folder)
    app = shop.app
    with app, app.worker(concurrency=4):
        chain = app.start(shop.charge.step(shop.fetch.step(7)))
        group = app.start(shop.add_up.step([shop.resize.step(photo) for photo in ("a", "bb", "ccc")]))
        order = shop.fetch.step(7)
        diamond = app.start(shop.ship.step(shop.charge.step(order), shop.pack.step(order, gift=True)), key="order-7")
        returned = app.start(shop.add_up.step(shop.thumbnails.step("a bb")))
        plain = shop.thumbnails.enqueue("ccc dddd")
        pair = app.start((shop.resize.step("a"), [shop.fetch.step(1)]))
        assert chain.result(TIMEOUT) == "receipt 7"
        assert group.result(TIMEOUT) == 6
        assert diamond.result(TIMEOUT) == "receipt 7, parcel 71"
        assert returned.result(TIMEOUT) == 3
        assert plain.result(TIMEOUT) == [3, 4]
        assert pair.result(TIMEOUT) == (1, [{"order": 1}])
        assert [step.state for step in diamond.steps()] == [TaskState.SUCCEEDED] * 4
        assert app.get(diamond.id).result == "receipt 7, parcel 71"

        shop.declined = True
        sent = shop.charge.step({"order": 8})
        run = app.start(sent, shop.refund.using(after=failed(sent)).step(8))
        whatever = app.start(shop.refund.using(after=ended(shop.charge.step({"order": 9}))).step(9))
        with pytest.raises(TaskFailed, match=r"charge ended FAILED: .*CardDeclined"):
            run.result(TIMEOUT)
        assert [step.result for step in run.steps()] == [None, "refund 8"]
        assert whatever.result(TIMEOUT) == "refund 9"
        shop.declined = False
        assert run.retry()
        assert run.result(TIMEOUT) == "receipt 8"


def test_a_retry_runs_only_what_has_not_succeeded(shop: Shop) -> None:
    """After a retry the failed step and what waited for it run; what had succeeded does not run again."""
    shop.declined = True
    with shop.app.worker(concurrency=2):
        run = shop.app.start(shop.ship.step(shop.charge.step(shop.fetch.step(7)), 1))
        with pytest.raises(TaskFailed):
            run.result(TIMEOUT)
        waiting = [*run.steps()][2]
        assert waiting.state is TaskState.WAITING
        assert "it waits for step 2" in shop.app.why(waiting.id)
        shop.declined = False
        assert run.retry()
        assert run.result(TIMEOUT) == "receipt 7, parcel 1"
    assert shop.ran == ["fetch", "charge", "charge"]


def test_empty_workflow_finishes_in_a_queue_that_the_app_serves() -> None:
    """A workflow without steps goes to a queue of the app's handlers, even if none uses the default queue."""
    with App("memory://") as app:
        app.task(name="fetch", queue="pages")(lambda: None)
        with app.worker():
            assert app.start([]).result(TIMEOUT) == []


def test_a_cancelled_workflow_runs_nothing_more(shop: Shop) -> None:
    run = shop.app.start(shop.charge.step(shop.fetch.step(7)))
    assert run.cancel() is TaskState.CANCELLED
    assert [step.state for step in run.steps()] == [TaskState.CANCELLED] * 2
    with shop.app.worker() as worker:
        assert worker.drain(TIMEOUT)
    assert shop.ran == []


def test_steps_that_were_not_needed_end_with_their_workflow(shop: Shop) -> None:
    sent = shop.charge.step({"order": 7})
    run = shop.app.start(sent, shop.refund.using(after=failed(sent)).step(7))
    with shop.app.worker():
        run.result(TIMEOUT)
    assert [step.state for step in run.steps()] == [TaskState.SUCCEEDED, TaskState.CANCELLED]


def test_the_same_key_is_the_same_workflow(shop: Shop) -> None:

    def start() -> Any:
        return shop.app.start(shop.charge.step(shop.fetch.step(7)), key="order-7")

    first, repeated = start(), start()
    assert (repeated.id, repeated.duplicate, first.duplicate) == (first.id, True, False)
    with shop.app.worker():
        assert repeated.result(TIMEOUT) == "receipt 7"
    assert shop.ran == ["fetch", "charge"]


def test_interrupted_start_is_completed_on_retry(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of more than 1,000 steps some may be stored when the caller dies; the same call with its key stores the rest."""

    def start() -> Any:
        return shop.app.start(shop.add_up.step([shop.resize.step("a") for _ in range(1500)]), key="big")

    store: Any = shop.app.store
    real, pieces = store.start_steps, []

    def dies_later(params: Any, connection: Any = None) -> Any:
        pieces.append(params)
        if len(pieces) > 1:
            raise KeyboardInterrupt
        return real(params, connection)

    monkeypatch.setattr(store, "start_steps", dies_later)
    with pytest.raises(KeyboardInterrupt):
        start()
    monkeypatch.undo()
    run = start()
    assert run.duplicate
    with shop.app.worker(concurrency=4):
        assert run.result(TIMEOUT) == 1500


def test_interrupted_cluster_start_is_completed_on_retry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a cluster any start may break off between two slots; the same call with its key stores what is missing."""
    shop = Shop("redis-cluster", tmp_path)
    store: Any = shop.app.store
    real, enqueued = store.enqueue, []

    def dies_later(params: Any) -> Any:
        enqueued.append(params)
        if len(enqueued) > stored:
            raise KeyboardInterrupt
        return real(params)

    def start() -> Any:
        charged = shop.charge.using(queue="money").step(shop.fetch.step(stored))
        return shop.app.start(charged, key=f"order-{stored}", queue="default")

    for stored in (1, 2):  # the root; the root and what waits
        enqueued.clear()
        monkeypatch.setattr(store, "enqueue", dies_later)
        with pytest.raises(KeyboardInterrupt):
            start()
        monkeypatch.undo()
        with shop.app.worker(queues=["default", "money"]):
            assert start().result(TIMEOUT) == f"receipt {stored}"
    shop.app.close()


@pytest.mark.parametrize("options", [{}, {"key": "big"}, {"key": "big", "key_ttl": 3600}], ids=["", "key", "key_ttl"])
def test_start_into_full_queue_stores_nothing(shop: Shop, options: Any) -> None:

    def start() -> Any:
        return shop.app.start(shop.add_up.step([shop.resize.step("a") for _ in range(1500)]), **options)

    queue = shop.app.queue("default")
    queue.configure(max_queued=1200)
    for _ in range(2):
        with pytest.raises(QueueFull):
            start()
        assert len([*shop.app.tasks()]) == ("key_ttl" in options)  # the root, which has the key
    queue.configure(max_queued=None)
    with shop.app.worker(concurrency=4):
        assert start().result(TIMEOUT) == 1500


@pytest.mark.parametrize("options", [{}, {"key_ttl": "2d"}], ids=["", "key_ttl"])
def test_labels_do_not_affect_workflow_idempotency(shop: Shop, options: Any) -> None:
    """With other headers, tags and timeouts of the workflow and its steps it is the same one; other steps conflict."""

    def start(label: str, order: int = 7, **of_step: Any) -> Any:
        step = shop.charge.step(shop.fetch.using(headers={"trace": label}, **of_step).step(order))
        return shop.app.start(step, key="order", headers={"trace": label}, tags=[label], **options)

    first = start("a", timeout=5)
    assert [start("b").id, start("c", timeout=6, tags=["x"]).id] == [first.id] * 2
    with pytest.raises(IdempotencyConflict) as conflict:
        start("a", order=8)
    assert conflict.value.differs == ("steps",)


def test_start_into_full_queue_preserves_transaction(tmp_path: Path) -> None:
    shop = Shop("memory", tmp_path)
    shop.app._store = open_store(f"sqlite:///{tmp_path}/q.db")
    shop.app.queue("default").configure(max_queued=1200)
    with shop.app, closing(sqlite3.connect(tmp_path / "q.db")) as connection:
        committed = shop.fetch.using(connection=connection).enqueue(7)
        with pytest.raises(QueueFull):
            shop.app.start(shop.add_up.step([shop.resize.step("a") for _ in range(1500)]), connection=connection)
        connection.commit()
        assert [task.id for task in shop.app.tasks()] == [committed.id]


def test_returned_steps_exceeding_queue_limit_are_not_stored(shop: Shop) -> None:

    @shop.app.task(name="album", retry=Retry(max_attempts=1))
    def album() -> list[int]:
        return [shop.resize.step("a") for _ in range(1500)]

    shop.app.queue("default").configure(max_queued=1200)
    with shop.app.worker(), pytest.raises(TaskFailed, match="QueueFull"):
        album.enqueue().result(TIMEOUT)
    assert [*shop.app.tasks(handler=shop.resize.name)] == []


def test_a_handler_runs_once_though_its_steps_are_stored_at_the_third_try(shop: Shop) -> None:
    store: Any = shop.app.store
    real, sent = store.start_steps, []

    def fails(params: Any, connection: Any = None) -> Any:
        sent.append(params.workflow)
        if len(sent) == 1:
            raise TransportUnavailable("it restarts")
        receipts = real(params, connection)
        if len(sent) == 2:
            raise OutcomeUnknown("the answer was lost")
        return receipts

    @shop.app.task(name="album")
    def album() -> list[int]:
        shop.ran.append("album")
        return [shop.resize.step("a"), shop.resize.step("bc")]

    store.start_steps = fails
    with shop.app.worker():
        assert album.enqueue().result(TIMEOUT) == [1, 2]
    assert shop.ran == ["album"]
    assert len(sent) == 3
    assert len({*sent}) == 1
    assert len([*shop.app.tasks(handler=shop.resize.name)]) == 2


def test_mismatched_result_fails_next_step(shop: Shop) -> None:
    wrong: Any = shop.fetch.step(7)
    with shop.app.worker():
        run = shop.app.start(shop.add_up.step(wrong))
        with pytest.raises(TaskFailed, match="add_up ended FAILED: arguments"):
            run.result(TIMEOUT)


def test_oversized_input_results_fail_step(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq._worker.execution.workflows.MAX_ARGUMENTS", 1000)
    with shop.app.worker(concurrency=4):
        run = shop.app.start(shop.add_up.step([shop.resize.step("a") for _ in range(600)]))
        with pytest.raises(
            TaskFailed, match=r"arguments: .*the results that it takes are 1,205 bytes; 1,000 are allowed"
        ):
            run.result(TIMEOUT)


def test_a_step_in_the_partition_of_its_own_task_is_refused(shop: Shop) -> None:

    @shop.app.task(name="loop")
    def loop() -> int:
        return shop.resize.using(ordered_by="x").step("a")

    with shop.app.worker():
        run = loop.using(ordered_by="x").enqueue()
        with pytest.raises(TaskFailed, match=r"steps: .*partition !x waits for loop, which would wait for this step"):
            run.result(TIMEOUT)


def test_an_ordered_partition_waits_with_its_task(shop: Shop) -> None:
    """What stands behind a task that has returned steps runs after all of them."""
    order: list[str] = []

    @shop.app.task(name="note")
    def note(word: str) -> str:
        order.append(word)
        return word

    @shop.app.task(name="several")
    def several() -> list[str]:
        return [note.step(word) for word in "ab"]

    first = several.using(ordered_by="x").enqueue()
    last = note.using(ordered_by="x").enqueue("c")
    with shop.app.worker(concurrency=3):
        assert last.result(TIMEOUT) == "c"
        assert first.result(TIMEOUT) == ["a", "b"]
    assert order[-1] == "c"


def test_steps_of_a_worker_that_died_are_deleted(shop: Shop) -> None:
    """Steps that were stored for a task which never waited for them never run, and maintenance deletes them."""
    stored = threading.Event()
    store: Any = shop.app.store

    @shop.app.task(name="album")
    def album() -> list[int]:
        return [shop.resize.step("a")] if current().attempt == 1 else []

    real = store.settle_and_claim

    def loses_the_wait(settle: Any, claim: Any) -> Any:
        if any(getattr(item.outcome, "workflow", "") for item in settle.items) and not stored.is_set():
            stored.set()
            flows.extend(item.outcome.workflow for item in settle.items)
            return store.settle(_retried(settle)), store.claim(claim)
        return real(settle, claim)

    flows: list[str] = []
    store.settle_and_claim = loses_the_wait
    with shop.app.worker():
        assert album.enqueue().result(TIMEOUT) == []
    (workflow,) = flows
    assert [task.state for task in shop.app.tasks(handler=shop.resize.name)] == [TaskState.WAITING]
    store._engine.write(lambda session: schedule_review(session, workflow, 0))
    recover_workflows(store)
    assert [*shop.app.tasks(handler=shop.resize.name)] == []
    assert store.stages(workflow) == []


def _retried(settle: Any) -> Any:
    from taskmq._stores.base import Settle, Settlement
    from taskmq.outcome import Retry as Again

    return Settle(items=[Settlement(item.delivery, Again(0)) for item in settle.items])
