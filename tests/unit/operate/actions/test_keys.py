"""A task that was replaced or cancelled by its key never starts (model.md §7)."""

import asyncio
import json
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy
from click.testing import CliRunner
from sqlalchemy.ext.asyncio import create_async_engine

from taskmq import (
    App,
    Debounce,
    IdempotencyConflict,
    InvalidArgument,
    QueueFull,
    Retry,
    RetryLater,
    TaskFailed,
    TaskState,
    current,
)
from taskmq._jobs.endings.reactions import react_to_all_pending
from taskmq._operate.move.run import Move
from taskmq._stores.base import Maintain
from taskmq._stores.common.replacing import REPLACED, REPLACED_VALUE
from taskmq._stores.sql.operations import cancel_intents
from taskmq.cli.main import cli
from taskmq.testing import Sandbox
from tests.stores.factories import URLS, WITH_CLUSTER
from tests.support.waiting import until

PAST, FUTURE = datetime.now(UTC) - timedelta(seconds=5), datetime.now(UTC) + timedelta(days=1)
SERVERS = ["postgresql", "mariadb"]
DRIVERS = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql", "mariadb": "mysql+pymysql"}

on_sql = pytest.mark.parametrize("url", ["sqlite", *SERVERS], indirect=True)
on_servers = pytest.mark.parametrize("url", SERVERS, indirect=True)
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


class Clinic:
    def __init__(self, url):
        self.url, self.app, self.sent = url, App(url), []
        self.remind = self.app.task(name="remind")(lambda text: self.sent.append(text))

    def book(self, text, key="visit", run_after=PAST, **options):
        return self.remind.using(key=key, run_after=run_after, replace=True, **options).enqueue(text)

    def work_off(self):
        self.app.run_worker(burst=True, concurrency=1)
        return self.sent

    def holder(self, key="visit"):
        (task,) = self.app.by_key(key)
        return task


@pytest.fixture(params=WITH_CLUSTER)
def url(request, tmp_path):
    return URLS[request.param](tmp_path)


@pytest.fixture
def clinic(url):
    clinic = Clinic(url)
    with clinic.app:
        yield clinic


@pytest.fixture
def transaction(clinic):
    clinic.app.queue("default").resume()
    scheme, _, address = clinic.url.partition(":")
    engine = sqlalchemy.create_engine(f"{DRIVERS.get(scheme, scheme)}:{address}".replace("?synchronous=off", ""))

    @contextmanager
    def transaction(*, commits=True):
        with engine.connect() as connection:
            connection.exec_driver_sql("SELECT count(*) FROM taskmq_keys")  # takes MariaDB's snapshot
            yield connection
            connection.commit() if commits else connection.rollback()

    yield transaction
    engine.dispose()


def test_only_the_last_call_of_a_key_runs(clinic):
    options = {"partition": "acme", "ordered_by": "patient-7"}
    first, second = clinic.book("first", run_after=FUTURE, **options), clinic.book("second", **options)
    last = clinic.book("last", **options)
    clinic.book("cancelled", key=7)
    clinic.remind.cancel_key(7)
    clinic.remind.cancel_key("unknown")
    assert [first.state(), second.state(), clinic.holder(7).state] == [TaskState.CANCELLED] * 3
    assert clinic.work_off() == ["last"]
    assert clinic.book("last", **options).duplicate
    assert (clinic.holder().id, clinic.app.by_key("unknown")) == (last.id, [])


def test_steps_and_children_end_with_a_replaced_task(clinic):
    step = clinic.remind.using(delay="1h")
    with_steps = clinic.app.task(name="with_steps")(lambda: [step.step("step")])

    @clinic.app.task(name="with_child")
    def with_child():
        current().spawn("child", step.message("child"))
        raise RetryLater("1h")

    with_steps.using(key="steps", replace=True, partition="acme").enqueue()
    with_child.using(key="child", replace=True, partition="acme").enqueue()
    assert clinic.work_off() == []
    assert len(list(clinic.app.tasks(handler="remind"))) == 2
    clinic.book("new", key="steps")
    with_child.cancel_key("child")
    assert [task.args for task in clinic.app.tasks() if task.state is not TaskState.CANCELLED] == [["new"]]


class Outage:
    """Reminders of each shape, which fail permanently until ``is_over``."""

    SHAPES = ("send", "with_steps", "with_child", "nested")

    def __init__(self, clinic):
        self.clinic, self.is_over, app = clinic, False, clinic.app

        @app.task(name="send", retry=Retry(max_attempts=1))
        def send(text):
            if not self.is_over:
                raise ConnectionError("the provider is down")
            clinic.sent.append(text)

        @app.task(name="with_child", retry=Retry(max_attempts=1))
        def with_child(text):
            current().result(current().spawn("child", send.message(text)))

        app.task(name="with_steps")(lambda text: [send.step(text)])
        app.task(name="nested")(lambda text: [with_child.step(text)])

    def book(self, shape, key, text=None, **options):
        task = self.clinic.app.handlers[shape].using(key=key, replace=True, partition="acme", **options)
        return task.enqueue(text or key)

    def fail(self, *keys):
        """Let a reminder of each shape fail under each key, and end the outage."""
        handles = [self.book(shape, f"{key} {shape}") for key in keys for shape in self.SHAPES]
        assert self.clinic.work_off() == []
        assert {handle.state() for handle in handles} == {TaskState.FAILED}
        self.is_over = True
        return handles

    def change(self, **connection):
        for shape in self.SHAPES:
            self.book(shape, f"moved {shape}", "new", **connection)
            self.clinic.app.handlers[shape].cancel_key(f"cancelled {shape}", **connection)


@pytest.mark.parametrize("start_over", [False, True])
def test_retry_leaves_out_a_failed_task_that_was_replaced(clinic, start_over, caplog):
    outage = Outage(clinic)
    handles = outage.fail("moved", "cancelled", "kept")
    outage.change()
    clinic.app.tasks(state="FAILED").retry_all(start_over=start_over)
    assert not any(handle.retry() for handle in handles[:8])
    assert "an outer task was replaced or cancelled by its key" in caplog.text
    assert set(clinic.work_off()) == {"new", *(f"kept {shape}" for shape in Outage.SHAPES)}
    assert [handle.state() for handle in handles] == [TaskState.FAILED] * 8 + [TaskState.SUCCEEDED] * 4


@pytest.mark.parametrize("parent_waits", [False, True])
def test_failed_child_of_a_replaced_task_is_not_retried(clinic, parent_waits):
    outage, app = Outage(clinic), clinic.app

    @app.task(name="parent")
    def parent(text):
        current().spawn("child", app.handlers["send"].message(text))
        if parent_waits:
            raise RetryLater("1h")

    handles = [outage.book("parent", key) for key in ("moved", "cancelled", "kept", "cancelled by id")]
    assert clinic.work_off() == []
    outage.is_over = True
    outage.book("send", "moved", "new")
    parent.cancel_key("cancelled")
    handles[-1].cancel()
    assert app.tasks(state="FAILED").retry_all() == (1 if parent_waits else 2)
    assert sum(app.handle(task.id).retry() for task in list(app.tasks(state="FAILED"))) == (1 if parent_waits else 0)
    assert sorted(clinic.work_off()) == ["cancelled by id", "kept", "new"]


@on_sql
@pytest.mark.parametrize("commits", [False, True])
def test_failed_task_is_replaced_only_if_the_transaction_commits(clinic, transaction, commits):
    outage = Outage(clinic)
    handles = outage.fail("moved", "cancelled")
    with transaction(commits=commits) as connection:
        outage.change(connection=connection)
    assert [handle.retry() for handle in handles] == [not commits] * 8


@on_sql
@pytest.mark.parametrize("commits", [False, True])
def test_replacement_ends_a_hold_only_if_the_transaction_commits(clinic, transaction, commits):
    outage = Outage(clinic)
    outage.book("send", "visit", "old", ordered_by="patient-7")
    assert clinic.work_off() == []
    outage.is_over = True
    outage.book("send", "other", "next", ordered_by="patient-7")
    with transaction(commits=commits) as connection:
        with pytest.raises(IdempotencyConflict, match="would run before its replacement"):
            outage.book("send", "visit", "new", ordered_by="patient-7", connection=connection)
        outage.book("send", "visit", "new", ordered_by="patient-8", connection=connection)
    react_to_all_pending(clinic.app.store)
    assert sorted(clinic.work_off()) == (["new", "next"] if commits else [])


def test_release_continues_without_a_failed_task_that_an_earlier_release_has_replaced(clinic):
    outage = Outage(clinic)
    old = outage.book("send", "visit", "old", ordered_by="patient-7")
    assert clinic.work_off() == []
    outage.is_over = True
    clinic.app.store.replace_checkpoints("", {old.id: {REPLACED: REPLACED_VALUE}})
    explanation = str(clinic.app.why(outage.book("send", "other", "new", ordered_by="patient-7").id))
    assert "was replaced or cancelled by its key" in explanation
    assert "partition skip" in explanation
    assert clinic.app.partition("default", old.info().partition).release()
    assert clinic.work_off() == ["new"]


def test_retention_deletes_the_mark_of_a_replaced_task(clinic):
    sent = clinic.book("sent", retention="3s")
    assert clinic.work_off() == ["sent"]
    clinic.remind.cancel_key("visit")
    store = clinic.app.store
    assert list(store.load_checkpoints([sent.id])[0]) == [REPLACED]

    def is_deleted():
        store.maintain(Maintain())
        return store.load_checkpoints([sent.id]) == [{}]

    until(is_deleted)


def test_ordinary_key_is_not_replaced(clinic):
    clinic.remind.using(key="visit", run_after=PAST).enqueue("invoice")
    for call in (lambda: clinic.book("invoice"), lambda: clinic.remind.cancel_key("visit")):
        with pytest.raises(
            IdempotencyConflict, match=r"without replace=True: cancel that task by its id.*another key$"
        ):
            call()
    assert clinic.holder().state is TaskState.QUEUED


def race(clinic, change):
    """Let four callers change three keys, and check that only the holder of each key runs."""

    def call_repeatedly(caller):
        choices = random.Random(caller)
        for number in range(20):
            key = f"visit-{choices.randrange(3)}"
            with change(choices) as connection:
                if number < 15 and choices.random() < 0.3:
                    clinic.remind.cancel_key(key, connection=connection)
                else:
                    clinic.book(f"{key} {caller} {number}", key=key, connection=connection, partition="acme")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(call_repeatedly, range(4)))
    react_to_all_pending(clinic.app.store)
    holders = [clinic.holder(f"visit-{number}") for number in range(3)]
    assert sorted(clinic.work_off()) == [task.args[0] for task in holders]


@contextmanager
def without_transaction(_):
    yield None


def test_racing_callers_leave_one_task_for_each_key(clinic):
    race(clinic, without_transaction)


@on_servers
def test_racing_transactions_leave_one_task_for_each_key(clinic, transaction):
    def change(choices):
        draw = choices.random()
        return without_transaction(choices) if draw < 0.3 else transaction(commits=draw < 0.8)

    race(clinic, change)


@on_sql
def test_transaction_spares_its_own_task_and_cancels_the_children_of_a_finished_one(clinic, transaction):
    @clinic.app.task(name="poll")
    def poll():
        with transaction() as connection:
            keyed.using(run_after=FUTURE, connection=connection).enqueue()
        return clinic.remind.step("read")

    @clinic.app.task(name="notify")
    def notify():
        current().spawn("sms", clinic.remind.using(delay="1h").message("sms"))

    keyed = poll.using(key="feed", replace=True)
    first = keyed.enqueue()
    notify.using(key="visit", replace=True).enqueue()
    assert (clinic.work_off(), first.state()) == (["read"], TaskState.SUCCEEDED)
    with transaction() as connection:
        notify.cancel_key("visit", connection=connection)
    react_to_all_pending(clinic.app.store)
    assert [task.args for task in clinic.app.tasks(state="cancelled")] == [["sms"]]


@on_sql
def test_calls_follow_their_transaction(clinic, transaction):
    old_tasks = [clinic.book(f"old {key}", key=key) for key in ("moved", "cancelled", "rebooked", "kept", "restored")]
    with transaction(commits=False) as connection:
        clinic.book("rolled back", key="kept", connection=connection)
        clinic.book("rolled back", key="unused", connection=connection)
        clinic.remind.cancel_key("restored", connection=connection)
    with transaction() as connection:
        clinic.book("skipped", key="moved", connection=connection)
        clinic.book("new moved", key="moved", connection=connection)
        assert clinic.book("new moved", key="moved", connection=connection).duplicate
        clinic.remind.using(connection=connection).cancel_key("cancelled")
        clinic.remind.cancel_key("rebooked", connection=connection)
        assert not clinic.book("old rebooked", key="rebooked", connection=connection).duplicate
        clinic.book("withdrawn", key="withdrawn", connection=connection)
        clinic.remind.cancel_key("withdrawn", connection=connection)
    react_to_all_pending(clinic.app.store)
    assert [handle.state() for handle in old_tasks] == [TaskState.CANCELLED] * 3 + [TaskState.QUEUED] * 2
    assert clinic.work_off() == ["old kept", "old restored", "new moved", "old rebooked"]
    assert clinic.app.by_key("unused") == clinic.app.store.pending_links(10) == []


@on_servers
def test_open_transaction_delays_only_the_tasks_whose_keys_it_has_changed(clinic, transaction, monkeypatch):
    monkeypatch.setattr(cancel_intents, "LOCK_COUNT", 1)
    moved = clinic.book("old", key="acme/7", partition="acme")
    clinic.book("untouched", key="bolt/7", partition="bolt")
    with transaction(commits=False) as connection:
        clinic.book("new", key="acme/7", partition="acme", connection=connection)
        with clinic.app.worker():
            until(lambda: clinic.sent and "an open transaction has replaced" in str(clinic.app.why(moved.id)))
        assert clinic.sent == ["untouched"]
    clinic.app.store.end_delays([moved.id])
    assert clinic.work_off() == ["untouched", "old"]


@on_sql
def test_rejected_call_changes_nothing_in_its_transaction(clinic, transaction):
    old = clinic.book("old")
    invoice = clinic.remind.using(key="invoice")
    invoice.enqueue("invoice")
    clinic.app.queue("default").configure(max_queued=2)
    messages = [clinic.remind.using(key=key, replace=True).message("new") for key in ("visit", "free")]
    with transaction() as connection:
        for other in (invoice.message("other"), invoice.using(replace=True).message("invoice")):
            with pytest.raises(IdempotencyConflict):
                clinic.app.enqueue_many([*messages, other], connection=connection)
        with pytest.raises(QueueFull):
            clinic.app.enqueue_many(messages, connection=connection)
    assert (clinic.holder().id, clinic.app.store.holders_in_all_queues("free")) == (old.id, [])
    assert clinic.work_off() == ["old", "invoice"]


@on_servers
def test_transaction_replaces_a_task_that_is_newer_than_its_snapshot(clinic, transaction):
    with transaction() as connection:
        clinic.book("old")
        clinic.book("cancelled", key="other")
        clinic.book("new", connection=connection)
        clinic.remind.cancel_key("other", connection=connection)
    assert clinic.work_off() == ["new"]


@on_servers
@pytest.mark.parametrize("commits", [True, False])
def test_task_does_not_start_while_a_transaction_replaces_it(clinic, transaction, commits):
    old = clinic.book("old")
    worker = clinic.app.worker()
    with transaction(commits=commits) as connection:
        clinic.book("new", connection=connection)
        worker.start()
        until(lambda: old.info().epoch and old.state() is not TaskState.RUNNING)
        assert clinic.sent == []
    until(lambda: clinic.sent and old.state().terminal)
    worker.stop()
    assert clinic.sent == ["new" if commits else "old"]


@on_servers
def test_retention_skips_a_task_whose_key_a_transaction_has_locked(clinic, transaction):
    locked, _ = (clinic.book(key, key=key, retention=1) for key in ("visit", "other"))
    for key in ("visit", "other"):
        clinic.remind.cancel_key(key)
    with transaction(commits=False) as connection:
        clinic.book("new", connection=connection)
        time.sleep(1.1)
        clinic.app.store.maintain(Maintain())
    assert (clinic.holder().id, clinic.app.by_key("other")) == (locked.id, [])


@on_servers
def test_ordinary_key_stays_safe_after_a_cancellation_is_rolled_back(clinic, transaction):
    invoice = clinic.remind.using(key="visit").enqueue("invoice")
    with transaction(commits=False) as connection:
        clinic.app.store.add_cancel_intents([invoice.info()], "cancel", connection)
    with pytest.raises(IdempotencyConflict):
        clinic.book("new")


@pytest.mark.parametrize(("url", "target_name"), [("postgresql", "redis"), ("mariadb", "sqlite")], indirect=["url"])
def test_move_keeps_the_last_call_of_each_key(clinic, transaction, target_name, tmp_path):
    target = Clinic(URLS[target_name](tmp_path))
    with target.app:
        target.book("old at the target", key="source wins")
        for key in ("source wins", "target wins", "pending", "moved"):
            clinic.book(key, key=key)
        target.book("new at the target", key="target wins")
        with transaction() as connection:
            clinic.remind.cancel_key("pending", connection=connection)
        assert not any(Move(clinic.app.store, target.app.store).run())
        target.book("replaced after the move", key="moved")
        assert not any(Move(target.app.store, clinic.app.store).run())
    assert sorted(clinic.work_off()) == ["new at the target", "replaced after the move", "source wins"]


@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_move_leaves_a_task_that_is_cancelled_during_its_copy(clinic, transaction, monkeypatch):
    target = Clinic("memory://")
    clinic.book("cancelled")
    enqueue = target.app.store.enqueue

    def cancel_and_enqueue(params):
        with transaction() as connection:
            clinic.remind.cancel_key("visit", connection=connection)
        return enqueue(params)

    monkeypatch.setattr(target.app.store, "enqueue", cancel_and_enqueue)
    with target.app:
        Move(clinic.app.store, target.app.store).run()
        assert (target.work_off(), clinic.holder().state) == ([], TaskState.CANCELLED)


@on_sqlite
@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({}, "replace needs key"),
        ({"key": "k", "replace": 1}, "is not True or False"),
        ({"debounce": Debounce("k", wait=1)}, "replace and debounce"),
        ({"key": "k", "key_ttl": 5}, "replace and key_ttl"),
        ({"key": "k", "key_until": "finished"}, "replace and key_until"),
        ({"key": "k", "retention": 0}, "replace and retention=0"),
        ({"key": "k", "failed_retention": 0}, "replace and failed_retention=0"),
        ({"key": "k", "external_id": "7"}, "replace and external_id"),
    ],
)
def test_conflicting_option_is_rejected(clinic, options, error):
    with pytest.raises(InvalidArgument, match=error):
        clinic.remind.using(**{"replace": True, **options}).enqueue("text")


@on_sqlite
def test_steps_children_schedules_and_repeated_keys_are_rejected(clinic):
    app = clinic.app
    task = app.task(name="keyed", key=lambda visit: visit)(lambda visit: None).using(replace=True)
    for error, call in {
        "a step takes no replace": lambda: task.step(7),
        "start takes no replace": lambda: app.start(clinic.remind.step("text"), key="k", replace=True),
        "a schedule's task takes no replace": lambda: app.schedule("daily", task.message(7), every="1d"),
        "several messages have the key '7'": lambda: app.enqueue_many([task.message(7), task.message(7)]),
    }.items():
        with pytest.raises(InvalidArgument, match=error):
            call()
    assert list(app.tasks()) == []
    parent = app.task(name="parent")(lambda: current().spawn("child", task.message(7)))
    with pytest.raises((InvalidArgument, TaskFailed), match="child 'child' has replace=True"):
        parent.apply()


@on_sqlite
def test_async_variants_allow_concurrent_calls_with_one_key(clinic):
    async def call():
        task = clinic.remind.using(key="visit", replace=True)
        await asyncio.gather(*(task.aenqueue(str(number)) for number in range(5)))
        await clinic.remind.acancel_key("visit")
        return await clinic.app.aby_key("visit")

    assert [task.state for task in [*asyncio.run(call()), *clinic.app.tasks()]] == [TaskState.CANCELLED] * 6


@on_sqlite
def test_why_explains_the_task_of_a_key(clinic):
    def why(*arguments):
        return CliRunner().invoke(cli, ["why", "--url", clinic.url, *arguments])

    clinic.book("old")
    handle = clinic.book("new", run_after=FUTURE)
    assert why("--key", "visit").output == f"Task {handle.id} in queue default:\n{why(handle.id).output}"
    assert json.loads(why("--key", "visit", "--json").output) == [json.loads(why(handle.id, "--json").output)]
    assert "no task has the key 'unknown'" in why("--key", "unknown").output
    assert [why().exit_code, why(handle.id, "--key", "visit").exit_code] == [2, 2]


def test_sandbox_can_retry_a_failed_task_after_its_replacement_is_rolled_back():
    clinic, engine = Clinic("postgresql://localhost/clinic"), sqlalchemy.create_engine("sqlite://")
    outage = Outage(clinic)
    with Sandbox(clinic.app) as sandbox, engine.connect() as connection:
        old = outage.book("send", "visit")
        with pytest.raises(ConnectionError):
            sandbox.run()
        with connection.begin() as transaction:
            outage.book("send", "visit", "new", connection=connection)
            assert not old.retry()
            transaction.rollback()
        assert old.retry()
    engine.dispose()


def test_sandbox_restores_the_tasks_of_a_rolled_back_transaction():
    clinic, engine = Clinic("postgresql://localhost/clinic"), sqlalchemy.create_engine("sqlite://")
    with Sandbox(clinic.app) as sandbox, engine.connect() as connection:
        old = clinic.book("old", run_after=FUTURE)
        clinic.book("kept", key="other")
        with connection.begin() as transaction:
            clinic.book("first", connection=connection)
            clinic.book("second", connection=connection)
            clinic.remind.cancel_key("other", connection=connection)
            transaction.rollback()
        assert clinic.holder().id == old.id
        sandbox.run()
        assert clinic.sent == ["kept"]
        sandbox.advance("1d")
        sandbox.run()
    engine.dispose()
    assert clinic.sent == ["kept", "old"]


@pytest.mark.parametrize("url", ["amqp://localhost", "https://localhost"])
def test_sandbox_rejects_the_calls_that_its_store_lacks(url):
    clinic = Clinic(url)
    with Sandbox(clinic.app):
        for call in (clinic.book, clinic.remind.cancel_key, clinic.app.by_key):
            with pytest.raises(InvalidArgument, match=r"does not support .*app\.handle\(id\)"):
                call("visit")


def test_eager_app_runs_each_replacement():
    with App("memory://", eager=True) as app:
        task = app.task(name="echo")(lambda text: text).using(key="visit", replace=True)
        assert [task.enqueue(text).result(0) for text in ("old", "new")] == ["old", "new"]


@pytest.mark.parametrize(
    ("url", "driver"),
    [("postgresql", "postgresql+asyncpg"), ("mariadb", "mysql+aiomysql"), ("sqlite", "sqlite+aiosqlite")],
    indirect=["url"],
)
def test_calls_join_the_transaction_of_an_async_driver(clinic, driver):
    address = sqlalchemy.make_url(clinic.url).set(drivername=driver).difference_update_query(["options", "synchronous"])
    schema = sqlalchemy.make_url(clinic.url).query.get("options", "").partition("=")[2]
    engine = create_async_engine(address, connect_args={"server_settings": {"search_path": schema}} if schema else {})

    async def change():
        async with engine.begin() as connection:
            await clinic.remind.using(key="visit", replace=True, connection=connection).aenqueue("new")
            await clinic.remind.acancel_key("other", connection=connection)
        await engine.dispose()

    clinic.book("old")
    clinic.book("cancelled", key="other")
    asyncio.run(change())
    assert clinic.work_off() == ["new"]
