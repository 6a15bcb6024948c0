"""With a state database, results, keys and schedules on RabbitMQ survive interruptions at any point."""

import gc
import multiprocessing
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from sqlalchemy import text, update

from taskmq import App, Retry, TaskState, outcome
from taskmq._model.message import Delivery
from taskmq._rules.schedule import HOUR
from taskmq._stores.amqp.records import StoredTask, decode
from taskmq._stores.amqp.stateful_store import StatefulAmqpStore
from taskmq._stores.amqp.tables import tasks
from taskmq._stores.base import Claim, Extend, Renewal, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq.errors import ConfigError, OutcomeUnknown, TaskFailed, TransportUnavailable
from tests.stores.factories import rabbitmq_with_state
from tests.stores.scenarios.kit import Kit
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP


def copy_of(app: App, task_id: str, copy: int) -> StoredTask:
    with app.store._state_db._read() as connection:
        row = connection.execute(tasks.select().where(tasks.c.id == task_id)).one()
    return msgspec.structs.replace(decode(row.body), copy=copy)


@pytest.mark.parametrize("app", ["sqlite", "postgresql", "mariadb"], indirect=True)
def test_state_database_stores_results_keys_and_running_tasks(app: App) -> None:
    """In each kind of database: a result of any text, a key, a failure, and a task while it runs."""
    is_finished = threading.Event()
    echo = app.task(name="echo", queue="q")(lambda text: text)
    wait = app.task(name="wait", queue="q")(lambda: is_finished.wait(30))
    fail = app.task(name="fail", queue="q", retry=Retry(max_attempts=1))(lambda: 1 / 0)
    with app.worker():
        first = echo.using(key="k").enqueue("zażółć 🐇 " * 10_000)
        repeated = echo.using(key="k").enqueue("zażółć 🐇 " * 10_000)
        assert (repeated.id, repeated.duplicate) == (first.id, True)
        assert first.result(timeout=20) == "zażółć 🐇 " * 10_000
        with pytest.raises(TaskFailed, match="ZeroDivisionError"):
            fail.enqueue().result(timeout=20)
        running = wait.enqueue()
        until(lambda: [task.id for task in app.tasks(state="RUNNING")] == [running.id])
        is_finished.set()
        assert running.result(timeout=20) is True
        assert {task.state for task in app.tasks()} == {TaskState.SUCCEEDED, TaskState.FAILED}


@pytest.mark.parametrize("ending", [outcome.Retry(HOUR, "OSError"), outcome.Defer(HOUR)], ids=["retry", "defer"])
def test_task_that_waits_for_its_next_run_is_not_listed_as_running(app: App, ending: outcome.Outcome) -> None:
    handle = app.ref("work", queue="q").enqueue()
    deliveries: list[Delivery] = []
    claim = Claim(queues=["q"], limit=1, worker="w", lease=HOUR)
    until(lambda: deliveries.extend(app.store.claim(claim).deliveries) or deliveries)
    app.store.extend(Extend(items=[Renewal(deliveries[0], started=True)]))
    assert handle.state() is TaskState.RUNNING

    app.store.settle(Settle(items=[Settlement(deliveries[0], ending)]))

    assert (handle.state(), handle.info().worker) == (TaskState.RETRYING, None)


@pytest.mark.parametrize("app", ["sqlite", "postgresql", "mariadb"], indirect=True)
def test_late_renewal_does_not_overwrite_a_failure(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    handle = app.ref("work", queue="q").enqueue()
    deliveries: list[Delivery] = []
    claim = Claim(queues=["q"], limit=1, worker="w", lease=HOUR)
    until(lambda: deliveries.extend(app.store.claim(claim).deliveries) or deliveries)
    record_running = app.store._state_db.record_running

    def fail_and_record_running(*arguments):
        app.store.settle(Settle(items=[Settlement(deliveries[0], outcome.Dead("max_attempts", "OSError"))]))
        record_running(*arguments)

    monkeypatch.setattr(app.store._state_db, "record_running", fail_and_record_running)
    app.store.extend(Extend(items=[Renewal(deliveries[0], started=True)]))

    assert handle.state() is TaskState.FAILED


def test_later_delivery_replaces_a_recorded_failure(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker delivers a task again if its worker stops between recording the failure and acknowledging it."""
    handle = app.ref("work", queue="q").enqueue()
    deliveries: list[Delivery] = []
    claim = Claim(queues=["q"], limit=1, worker="w", lease=HOUR)
    until(lambda: deliveries.extend(app.store.claim(claim).deliveries) or deliveries)
    with monkeypatch.context() as patch:
        patch.setattr(app.store, "_apply_results", lambda results, _: app.store._record_outcomes(results))
        app.store.settle(Settle(items=[Settlement(deliveries[0], outcome.Dead("max_attempts", "OSError"))]))
    assert handle.state() is TaskState.FAILED

    app.store._work_link.do(app.store._claims._put_back, [deliveries.pop().token])
    until(lambda: deliveries.extend(app.store.claim(claim).deliveries) or deliveries)
    app.store.extend(Extend(items=[Renewal(deliveries[0], started=True)]))

    assert handle.state() is TaskState.RUNNING


def test_interrupted_keyed_enqueue_is_completed_on_retry(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the publisher dies between key and broker, the next enqueue with the key sends the task, and it runs once."""
    ran: list[int] = []
    work = app.task(name="work", queue="q")(ran.append)
    store = app.store
    assert isinstance(store, StatefulAmqpStore)

    def unreachable(*_: object) -> None:
        raise OutcomeUnknown("it went away")

    with monkeypatch.context() as patch:
        patch.setattr(store, "_send", unreachable)
        with pytest.raises(OutcomeUnknown, match="keyed tasks are sent later"):
            work.using(key="k").enqueue(1)
    assert work.using(key="k").enqueue(1).duplicate
    work.using(key="last").enqueue(2)
    with app.worker(concurrency=1):
        until(lambda: 2 in ran)
    assert ran == [1, 2]


def test_a_second_message_of_a_task_is_dropped(app: App) -> None:
    """A task resent after an unknown outcome runs once, even while the first copy is running."""
    ran: list[int] = []
    going, is_finished = threading.Event(), threading.Event()

    def work(number: int) -> None:
        ran.append(number)
        going.set()
        is_finished.wait(20)

    task = app.task(name="work", queue="q")(work)
    store = app.store
    assert isinstance(store, StatefulAmqpStore)
    sent = store._state_db.mark_confirmed
    store._state_db.mark_confirmed = lambda ids: None  # type: ignore[method-assign]  # the publisher dies before it knows
    handle = task.using(key="k").enqueue(1)
    assert task.using(key="k").enqueue(1).id == handle.id
    store._state_db.mark_confirmed = sent  # type: ignore[method-assign]
    with app.worker(concurrency=2):
        assert going.wait(20)
        last = task.enqueue(2)
        until(lambda: 2 in ran)
        is_finished.set()
        last.result(timeout=20)
        until(lambda: store.stats()[0].ready == 0)
    assert ran == [1, 2]


@pytest.mark.parametrize("app", ["postgresql"], indirect=True)
def test_two_messages_of_a_task_are_never_both_started(app: App) -> None:
    """A claim of one waits for the end of a claim of the other, and learns from it."""
    task_id = app.task(name="work", queue="q")(lambda: None).using(key="k").enqueue().id
    store = app.store
    assert isinstance(store, StatefulAmqpStore)
    memory = store._state_db
    waiting = text("SELECT count(*) FROM pg_locks WHERE NOT granted")
    with ThreadPoolExecutor(1) as other:
        with memory._database.write() as first:
            first.execute(update(tasks).values(copy=1))
            second = other.submit(memory.claim_copies, [copy_of(app, task_id, 2)])
            with memory._read() as third:
                until(lambda: third.scalar(waiting))
        assert second.result(20) == [False]


def test_redis_is_rejected_as_state_database() -> None:
    with pytest.raises(ConfigError, match="use this Redis as the store itself: it does everything amqp:// does, and"):
        open_store(rabbitmq_server().url(state="redis://127.0.0.1"))
    with pytest.raises(ConfigError, match="must be a sqlite:///, postgresql:// or mysql:// URL"):
        open_store(rabbitmq_server().url(state="somewhere"))


def test_last_attempt_that_dies_with_its_worker_is_recorded_as_failed(tmp_path: Path) -> None:
    """The broker moves such a task to the dead letters; maintenance records that, so ``result()`` does not wait."""
    with Kit(rabbitmq_with_state, tmp_path) as kit:
        kit.enqueue("last", max_attempts=1)
        until(lambda: kit.claim() == ["last"])
        kit.start("last")
        kit.store.close()
        kit.store = kit.open()

        def has_failed() -> bool:
            kit.lose_leases()
            return kit.state("last") is TaskState.FAILED

        until(has_failed)
        assert kit.store.get([kit.id("last")])[0].reason == "max_attempts"  # type: ignore[union-attr]


@pytest.mark.parametrize("late_outcome", [outcome.Ack(b'"second"'), outcome.Dead("failed", "E: second")])
def test_success_stands_if_its_acknowledgement_is_lost_and_the_task_runs_again(tmp_path, monkeypatch, late_outcome):
    with Kit(rabbitmq_with_state, tmp_path) as kit:
        kit.enqueue("paid")
        until(lambda: kit.claim() == ["paid"])
        finish = kit.store._finish
        with monkeypatch.context() as patch:  # the broker requeues the message, as after the loss of a node
            patch.setattr(kit.store, "_finish", lambda results: finish([replace(r, is_requeued=True) for r in results]))
            kit.ack("paid", result="first")
        until(lambda: kit.claim() == ["paid"])
        kit.start("paid")
        assert not kit.settle("paid", late_outcome)
        assert (kit.state("paid"), kit.info("paid").result) == (TaskState.SUCCEEDED, "first")
        assert kit.stats().dead == 0


@pytest.mark.parametrize(
    ("app", "query"),
    [("postgresql", "SELECT pg_backend_pid()"), ("mariadb", "SELECT connection_id()")],
    indirect=["app"],
)
def test_forked_process_has_its_own_connection_to_the_state_database(app: App, query: str) -> None:
    def session_id() -> int:
        with app.store._state_db._read() as connection:
            return connection.exec_driver_sql(query).scalar_one()

    def run_child() -> None:
        assert session_id() != parent_session_id
        app.close()
        gc.collect()

    parent_session_id = session_id()
    child = multiprocessing.get_context("fork").Process(target=run_child)
    child.start()
    child.join()
    assert child.exitcode == 0
    assert session_id() == parent_session_id


def test_state_database_is_unavailable_while_all_its_connections_are_busy(app: App) -> None:
    database = app.store._state_db._database
    database.engine.pool._timeout = 0.01
    with ExitStack() as transactions:
        for _ in range(16):
            transactions.enter_context(database.read())
        with pytest.raises(TransportUnavailable, match="connections to the database are busy"):
            app.ref("send").using(key="k").enqueue()


@pytest.mark.parametrize("app", ["sqlite", "postgresql", "mariadb"], indirect=True)
def test_claim_records_the_copy_of_each_of_its_tasks(app: App) -> None:
    first, second = (handle.id for handle in app.enqueue_many(app.ref("send").using(key=key).message() for key in "ab"))
    claim_copies = app.store._state_db.claim_copies
    copies = [copy_of(app, first, 0), copy_of(app, second, 2**53 - 1)]
    assert claim_copies(copies) == [True, True]
    assert claim_copies([copy_of(app, first, 1), copy_of(app, second, 0), *copies]) == [False, False, True, True]


@pytest.mark.parametrize("recorded_copy", [None, 0, 7])
def test_claim_of_both_messages_of_a_task_keeps_exactly_one(app: App, monkeypatch, recorded_copy) -> None:
    """A copy is already recorded if an earlier claim has handed its message back."""
    task_id, store = app.ref("send").using(key="k").enqueue().id, app.store
    with store._state_db._database.write() as connection:
        connection.execute(update(tasks).values(copy=recorded_copy))
    store._send_late([copy_of(app, task_id, 7)])
    take = store._take

    def take_both(*arguments):
        messages = []
        until(lambda: messages.extend(take(*arguments)[0]) or len(messages) == 2)
        return messages, False

    monkeypatch.setattr(store, "_take", take_both)
    deliveries = store.claim(Claim(queues=["default"], limit=2, worker="w", lease=HOUR)).deliveries
    assert [(delivery.id, delivery.token.task.copy) for delivery in deliveries] == [(task_id, recorded_copy or 0)]
