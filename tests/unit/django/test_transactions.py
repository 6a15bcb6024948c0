"""Every write of taskmq follows ``atomic()`` if the store is Django's database, and the sandbox behaves alike."""

import pickle
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from taskmq import (
    App,
    ConfigError,
    Debounce,
    IdempotencyConflict,
    InvalidArgument,
    MessageConflict,
    QueueFull,
    RetryLater,
    ScheduleNotFound,
    TaskMQError,
    TaskState,
    ended,
)
from taskmq._stores.base import Settle, Settlement, WorkerInfo
from taskmq._stores.registry import open_schema
from taskmq.outcome import Dead, Defer
from taskmq.testing import Sandbox
from tests.stores.sql.helpers import claim, work_off
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.unit.django.databases import add_database, django_test_run, mariadb, postgresql, sqlite


def url_of(settings):
    """Return a URL for a database of Django's, as a user would write it."""
    if "sqlite" in settings["ENGINE"]:
        return f"sqlite:///{settings['NAME']}"
    if "mysql" in settings["ENGINE"]:
        return mariadb_server().url(settings["NAME"])
    return postgres_server().url(settings["OPTIONS"]["options"].partition("=")[2])


@pytest.fixture(params=[sqlite, postgresql, mariadb, "sandbox"])
def shop(request, backend, tmp_path, monkeypatch):
    """An app whose TASKMQ_URL names Django's database, or its sandbox in a TestCase."""
    from django.db import transaction

    alias, is_sandbox = f"shop_{uuid.uuid4().hex}", request.param == "sandbox"
    settings = (sqlite if is_sandbox else request.param)(tmp_path)
    connection = add_database(alias, settings)
    open_schema(url_of(settings)).up()
    monkeypatch.setenv("TASKMQ_URL", url_of(settings))

    @contextmanager
    def rolled_back():
        with suppress(ZeroDivisionError), transaction.atomic(using=alias):
            yield
            _ = 1 / 0

    with ExitStack() as stack:
        stack.callback(connection.close)
        app = stack.enter_context(backend(database=alias))
        if is_sandbox:
            stack.enter_context(django_test_run())
            test_case = transaction.atomic(using=alias)
            test_case._from_testcase = True
            stack.enter_context(test_case)
            stack.enter_context(Sandbox(app))
        yield SimpleNamespace(
            app=app,
            send=app.ref("h", queue="q"),
            atomic=lambda: transaction.atomic(using=alias),
            rolled_back=rolled_back,
            connection=connection,
        )


def messages_of_check():
    from django.core.checks import run_checks

    return [message.msg for message in run_checks(databases=[]) if message.id == "taskmq.I001"]


@pytest.mark.parametrize("shop", [sqlite, postgresql, mariadb], indirect=True)
def test_task_is_in_the_transaction_when_a_url_names_the_database(shop):
    assert messages_of_check() == []
    with shop.atomic(), shop.connection.cursor() as cursor:
        handle = shop.send.enqueue()
        cursor.execute("SELECT id FROM taskmq_tasks")
        assert list(cursor.fetchall()) == [(handle.id,)]


@pytest.mark.parametrize("cause", ["memory", "database", "privilege"])
def test_check_says_when_tasks_are_enqueued_after_the_commit(backend, tmp_path, cause):
    from django.db import transaction

    server, alias = postgres_server(), f"other_{uuid.uuid4().hex}"
    settings = postgresql(tmp_path)
    url = "memory://" if cause == "memory" else url_of(settings)
    open_schema(url_of(settings)).up()
    if cause == "database":
        settings["NAME"] = "template1"
    elif cause == "privilege":
        server.execute(f"CREATE ROLE {alias} LOGIN")
        settings["USER"] = alias
    connection = add_database(alias, settings)
    with backend(database=alias, url=url) as app:
        (message,) = messages_of_check()
        assert ("may not write" if cause == "privilege" else "not in that database") in message
        with transaction.atomic(using=alias):
            handle = app.ref("h").enqueue()
            connection.cursor().execute("SELECT 1")
        assert handle.state() is TaskState.QUEUED
    connection.close()


@pytest.mark.parametrize(
    "options",
    [
        {"key": "k", "key_until": "finished"},
        {"key": "k", "replace": True, "run_after": datetime(2020, 1, 1, tzinfo=UTC)},
        {"debounce": Debounce("k", wait=60)},
    ],
)
def test_id_of_a_deferred_call_that_may_be_a_duplicate_is_unknown_until_the_commit(backend, options):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        process = app.ref("process", **options)
        first = process.enqueue("event")
        with transaction.atomic():
            again, plain = process.enqueue("event"), app.ref("process").enqueue()
            workflow = app.start(app.ref("process").step(), key="w")
            for handle, attribute in [(again, "id"), (again, "duplicate"), (workflow, "duplicate")]:
                with pytest.raises(InvalidArgument, match="unknown until the transaction commits"):
                    getattr(handle, attribute)
            assert "uncommitted" in repr(again)
            again.send("approval", True)
            plain_id = plain.id
            assert not app.ref("remind", key="r", replace=True, delay="1h").enqueue().duplicate
        assert (again.id, again.duplicate, plain.id, workflow.duplicate) == (first.id, True, plain_id, False)
        with pytest.raises(MessageConflict):
            first.send("approval", False)


@pytest.mark.parametrize("store", ["memory", "redis"])
def test_id_of_a_deferred_call_with_a_plain_key_is_looked_up(backend, store):
    from django.db import transaction

    with backend(url="memory://" if store == "memory" else redis_server().url(), namespace=uuid.uuid4().hex) as app:
        invoice = app.ref("invoice")
        stored = invoice.using(key="old").enqueue()
        with transaction.atomic():
            handles = [invoice.using(key=key).enqueue() for key in ("old", "new", "new")]
            handles.append(app.start(invoice.step(), key="workflow"))
            read_ids = [handle.id for handle in handles]
            assert {handle.state() for handle in handles} == {TaskState.QUEUED}
            assert len(list(app.tasks())) == 1
        assert read_ids == [handle.id for handle in handles]
        assert (read_ids[0], read_ids[1]) == (stored.id, read_ids[2])
        assert [handle.duplicate for handle in handles] == [True, False, True, False]


@pytest.mark.parametrize(
    ("change", "key_ttl", "is_duplicate"),
    [
        ("cancel", None, False),
        ("cancel", "7d", True),
        ("cancel all", "7d", False),
        ("cancel after an attempt", None, True),
        ("delete", None, False),
        ("delete", "7d", True),
    ],
)
def test_read_id_follows_an_earlier_change_of_the_keys_task(backend, change, key_ttl, is_duplicate):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app, Sandbox(app) as sandbox:

        @app.task(name=f"pay-{uuid.uuid4().hex}", key="payout-7")
        def pay() -> None:
            raise InvalidArgument("a permanent failure") if change == "delete" else RetryLater("1h")

        call = pay.using(key_ttl=key_ttl) if key_ttl else pay
        first = call.enqueue()
        if change in ("cancel after an attempt", "delete"):
            sandbox.run(raise_errors=False)
        with transaction.atomic():
            actions = {"cancel all": app.tasks().cancel_all, "delete": app.tasks().purge_all}
            actions.get(change, first.cancel)()
            handles = [call.enqueue(), call.enqueue()]
            read_ids = {handle.id for handle in handles}
        assert read_ids == {handles[0].id}
        assert handles[0].duplicate is is_duplicate


def test_deferred_call_whose_read_id_is_outdated_raises_after_the_other_calls(backend):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        invoice, ids = app.ref("invoice", key="sale-7"), []

        @transaction.atomic
        def request_invoice():
            ids.append(invoice.enqueue().id)
            app.ref("mail").enqueue()
            ids.append(App.enqueue_many(app, [invoice.message()])[0].id)  # as another request would

        with pytest.raises(TaskMQError) as raised:
            request_invoice()
        assert len(set(ids)) == 2
        assert all(task_id in str(raised.value) for task_id in ids)
        assert sorted(task.handler for task in app.tasks()) == ["invoice", "mail"]


def test_result_of_a_django_task_with_a_key_has_the_id_of_the_keys_task_and_can_be_pickled(backend):
    from django.db import transaction

    from tests.unit.django.django_tasks import process_event

    with backend(url="memory://", namespace=uuid.uuid4().hex):
        first = process_event.using(priority=50).enqueue("acme", "event")
        with transaction.atomic():
            again = process_event.using(priority=50).enqueue("acme", "event")
            assert again.id == first.id
        copy = pickle.loads(pickle.dumps(again))
        assert (copy.id, copy.task.priority, copy.task.partition) == (first.id, 50, process_event.partition)


def test_django_task_with_partition_none_inherits_no_customer(backend):
    from tests.unit.django.django_tasks import add, book

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app, Sandbox(app) as sandbox:

        @app.task(name=f"sell-{uuid.uuid4().hex}", partition="acme")
        def sell() -> list[str]:
            return [book.enqueue().id, add.enqueue(1).id]

        handle = sell.enqueue()
        sandbox.run()
        assert [app.get(task_id).partition for task_id in handle.result()] == [None, "acme"]


def test_budget_is_rejected_at_the_call_while_an_old_worker_runs(shop):
    details = {"host": "h", "pid": 1, "queues": ["q"], "pool": "solo", "concurrency": 1, "started_at": 0}
    shop.app.store.heartbeat(WorkerInfo(id="old", version="3.0.0", **details), 60_000_000)
    with shop.atomic(), pytest.raises(ConfigError, match="upgrade all processes"):
        shop.app.queue("q").configure(partition_budget="1000/month")


def test_credit_follows_the_transaction(shop):
    customer = shop.app.customer("acme", queue="default")
    with shop.rolled_back():
        customer.add_credit(70, key="payment")
    with shop.atomic():
        shop.send.enqueue()  # takes SQLite's write lock
        customer.add_credit(500, key="payment")
    assert customer.info()[0].credit == 500


def test_credit_can_follow_the_plan_that_creates_its_queue(shop):
    customer = shop.app.customer("acme", queue="models")
    with shop.atomic():
        customer.configure(budget="1000/month")
        customer.add_credit(500, key="payment")
    assert customer.info()[0].remaining == 1500


def test_duplicates_and_rejections_show_at_the_call(shop):
    keyed = shop.send.using(key="k")
    shop.app.queue("small").configure(max_queued=1)
    with shop.rolled_back():
        keyed.enqueue(0)
    with shop.atomic():
        first, second = keyed.enqueue(1), keyed.enqueue(1)
        workflow = shop.app.start(shop.send.step(), key="w")
        shop.send.using(queue="small").enqueue()
        with pytest.raises(QueueFull):
            shop.send.using(queue="small").enqueue()
        with pytest.raises(IdempotencyConflict):
            keyed.enqueue(2)
    with shop.atomic():
        third = keyed.enqueue(1)
        assert [(handle.id, handle.duplicate) for handle in (first, second, third)] == [
            (first.id, False),
            (first.id, True),
            (first.id, True),
        ]
        repeated = shop.app.start(shop.send.step(), key="w")
        assert (repeated.id, repeated.duplicate) == (workflow.id, True)
        with pytest.raises(IdempotencyConflict):
            keyed.enqueue(2)


@pytest.mark.parametrize("replace", [False, True])
def test_key_of_another_customer_is_rejected_at_the_call(shop, replace):
    acme, bolt = (shop.send.using(key="k", replace=replace, ordered_by=7, partition=name) for name in ("acme", "bolt"))
    with shop.atomic():
        first = acme.enqueue(1)
        with pytest.raises(IdempotencyConflict, match="another customer"):
            bolt.enqueue(1)
    with shop.atomic(), pytest.raises(IdempotencyConflict, match="another customer"):
        bolt.enqueue(1)
    assert [(task.id, task.state) for task in shop.app.tasks()] == [(first.id, TaskState.QUEUED)]


def test_schedules_follow_the_transaction(shop):
    app, message = shop.app, shop.send.message()
    with shop.rolled_back():
        assert app.schedule("a", message, every=60).info().status == "waiting"
    with pytest.raises(ScheduleNotFound):
        app.schedule("a").info()
    with shop.atomic():
        schedule = app.schedule("a", message, every=60)
    with shop.rolled_back():
        schedule.pause()
        schedule.run()
        assert schedule.info().status == "paused"
        schedule.delete()
    assert (schedule.info().status, list(schedule.info().decisions)) == ("waiting", [])
    with shop.atomic():
        schedule.delete()
    assert app.store.schedules() == []


def test_controls_follow_the_transaction(shop):
    app = shop.app
    failed = shop.send.enqueue()
    app.store.settle(Settle(items=[Settlement(delivery, Dead("no")) for delivery in claim(app.store)]))
    waiting, delayed = shop.send.enqueue(), shop.send.using(delay=600).enqueue()
    tagged, customer = shop.send.using(tags=["t"]).enqueue(), shop.send.using(partition="p").enqueue()
    handles = [app.handle(handle.id) for handle in (failed, waiting, delayed, tagged, customer)]

    def change():
        app.queue("q").pause()
        app.partition("q", "other").pause()
        return [
            failed.retry(),
            waiting.cancel(),
            delayed.run_now(),
            app.tasks(tag="t").cancel_all(),
            app.partition("q", "p").purge(),
            app.queue("q").configure(max_running=3).max_running,
        ]

    def observe():
        config, other = app.queue("q").stats().config, app.partition("q", "other").info()
        return [
            *(handle.state() for handle in handles),
            config.paused,
            config.max_running,
            bool(other and other.paused),
        ]

    before = observe()
    with shop.rolled_back():
        change()
        app.dead_letters("q").purge()
        app.queue("q").purge()
    assert observe() == before
    with shop.atomic():
        assert change() == [True, "CANCELLED", True, 1, 1, 3]
    assert observe() == ["QUEUED", "CANCELLED", "QUEUED", "CANCELLED", "CANCELLED", True, 3, True]


def test_reset_of_a_partition_follows_the_transaction(shop):
    shop.send.using(partition="p").enqueue()
    partition = shop.app.partition("q", "p")
    partition.configure(weight=5)
    with shop.rolled_back():
        partition.reset()
    assert partition.info().weight == 5
    with shop.atomic():
        partition.configure(weight=7)
        assert partition.reset()
    assert partition.info().weight == 1


def test_purge_of_a_customer_in_a_transaction_clears_the_holds_of_its_orders(shop):
    app = shop.app
    app.queue("q").configure(on_dead="hold")
    shop.send.using(partition="p", ordered_by="order").enqueue()
    app.store.settle(Settle(items=[Settlement(delivery, Dead("no")) for delivery in claim(app.store)]))
    assert app.store.partitions("q", stopped=True)
    with shop.atomic():
        app.partition("q", "p").purge()
    assert app.store.partitions("q", stopped=True) == []


def assert_purge_covers_the_transactions_tasks(app, atomic, rolled_back):
    send = app.ref("h", queue="q", partition="p")
    send.enqueue()
    with atomic():
        send.enqueue()
        other = app.ref("h", queue="q").enqueue()
        assert app.partition("q", "p").purge() == 2
        after_purge = send.enqueue()
    assert set(work_off(app.store)) == {other.id, after_purge.id}
    with atomic():
        restored = send.enqueue()
        with rolled_back():
            app.partition("q", "p").purge()
    assert list(work_off(app.store)) == [restored.id]
    with atomic():
        app.ref("h", queue="q").enqueue()
        assert app.queue("q").purge() == 1
    assert not work_off(app.store)


def test_purge_covers_the_tasks_of_its_transaction(shop):
    assert_purge_covers_the_transactions_tasks(shop.app, shop.atomic, shop.rolled_back)


@pytest.mark.parametrize("shop", [sqlite], indirect=True)
def test_purge_covers_tasks_that_wait_for_the_commit(shop, backend):
    with backend(database=shop.connection.alias, url="memory://") as app:
        assert_purge_covers_the_transactions_tasks(app, shop.atomic, shop.rolled_back)


@pytest.mark.parametrize("shop", [postgresql, mariadb], indirect=True)
def test_purged_tasks_do_not_run_if_the_process_dies_at_the_commit(shop):
    with shop.atomic():
        shop.send.enqueue()
        shop.send.using(partition="p").enqueue()
        shop.app.queue("q").purge()
        shop.connection.run_on_commit.clear()
    assert not work_off(shop.app.store)


def test_each_new_connection_asks_django_for_the_user_and_address(site, monkeypatch):
    from django.db.utils import ConnectionHandler

    from taskmq._stores.sql.postgresql.settings import Settings
    from taskmq.django import database

    settings = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "USER": "blue", "HOST": "first"}
    monkeypatch.setattr(database, "connections", ConnectionHandler({"default": {}, "main": settings}))
    url = database.store_url("main")
    assert Settings(url).password() == {}
    settings |= {"USER": "green", "HOST": "second"}
    assert Settings(url).password() == {"user": "green", "host": "second"}


@pytest.mark.parametrize("remove", ["cancel", "purge"])
@pytest.mark.parametrize("obstacle", ["same call", "other call", "full queue"])
def test_task_can_be_cancelled_and_replaced_in_one_block(shop, remove, obstacle):
    send = shop.send.using(key="reminder", key_until="finished")
    if obstacle == "full queue":
        send = shop.send
        shop.app.queue("q").configure(max_queued=1)
    old = send.enqueue(1)

    def replace_task():
        {"cancel": old.cancel, "purge": shop.app.queue("q").purge}[remove]()
        return send.enqueue(2 if obstacle == "other call" else 1)

    with shop.rolled_back():
        replace_task()
    assert [task.id for task in shop.app.tasks(state="queued")] == [old.id]
    with shop.atomic():
        new = replace_task()
    assert (old.state(), new.state(), new.duplicate) == (TaskState.CANCELLED, TaskState.QUEUED, False)


def run_ready_tasks(app):
    """Run the ready tasks as a worker does, outside the test's transaction."""

    def run():
        with app.worker(queues=["q"], concurrency=1) as worker:
            worker.drain()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(run).result()


def test_cancellation_by_id_keeps_a_key_ttl_unless_it_is_rolled_back(shop):
    kept, purged = (shop.send.using(key=key, key_ttl="7d") for key in ("kept", "purged"))
    kept_handle, purged_handle = kept.enqueue(), purged.enqueue()
    with shop.atomic():
        kept_handle.cancel()
    with shop.rolled_back():
        purged_handle.cancel()
    shop.app.queue("q").purge()
    assert (kept.enqueue().duplicate, purged.enqueue().duplicate) == (True, False)


@pytest.mark.parametrize("shop", [postgresql, mariadb], indirect=True)
@pytest.mark.parametrize("end", ["commit", "crash after the commit", "rollback"])
def test_cancelled_tasks_run_only_after_a_rollback(shop, end):
    app, shipped = shop.app, []

    @app.task(name="ship", queue="q")
    def ship(name: str) -> None:
        shipped.append(name)

    @app.batch(name="ship_many", queue="q", size=2)
    def ship_many(names: list[str]) -> None:
        shipped.extend(names)

    handles = [ship.enqueue("single"), ship_many.enqueue("batched"), app.start(ship.step("step"))]
    ship.using(tags=["t"]).enqueue("tagged")
    ship.using(partition="customer", ordered_by="first").enqueue("purged")
    for name in ("skipped", "follower"):
        ship.using(ordered_by="second").enqueue(name)
    ship_many.enqueue("other")
    with shop.rolled_back() if end == "rollback" else shop.atomic():
        assert [handle.cancel() for handle in handles] == ["CANCELLED"] * 3
        assert app.tasks(tag="t").cancel_all() == app.partition("q", "customer").purge() == 1
        assert app.partition("q", "!second").skip_head()
        run_ready_tasks(app)
        assert shipped == ["other"]
        if end == "crash after the commit":
            shop.connection.run_on_commit.clear()
    app.store.end_delays([task.id for task in app.tasks()])
    run_ready_tasks(app)
    restored = ["single", "batched", "step", "tagged", "purged", "skipped"] if end == "rollback" else []
    assert sorted(shipped) == sorted(["other", "follower", *restored])
    assert all(task.state.terminal for task in app.tasks())
    if end != "rollback":
        assert app.dead_letters("q").replay_all() == 0
        (skipped,) = app.tasks(state="FAILED")
        assert app.handle(skipped.id).retry()
        run_ready_tasks(app)
        assert shipped[-1] == "skipped"


@pytest.mark.parametrize("shop", [postgresql, mariadb], indirect=True)
def test_cancel_reports_a_claim_that_overtakes_it(shop, monkeypatch):
    store, handle = shop.app.store, shop.send.enqueue()
    add_intents = store.add_cancel_intents
    monkeypatch.setattr(store, "add_cancel_intents", lambda *args: (claim(store), add_intents(*args))[1])
    with shop.atomic():
        assert handle.cancel() == "RUNNING"
    assert handle.info().cancel_requested
    assert store.load_checkpoints([handle.id]) == [{}]


def test_results_include_the_earlier_calls_of_the_block(shop):
    app = shop.app
    failed = shop.send.using(queue="q").enqueue()
    app.store.settle(Settle(items=[Settlement(delivery, Dead("no")) for delivery in claim(app.store)]))
    send = shop.send.using(queue="other")
    waiting, delayed = send.enqueue(), send.using(delay=600).enqueue()
    for _ in range(2):
        send.using(ordered_by="order").enqueue()
    with shop.atomic():
        with pytest.raises(InvalidArgument, match="no checkpoint"):
            failed.retry(from_checkpoint="missing")
        with pytest.raises(InvalidArgument, match="unfinished"):
            app.queue("other").delete()
        assert [failed.retry(), failed.retry(), app.dead_letters("q").purge()] == [True, False, 0]
        assert [delayed.run_now(), delayed.run_now()] == [True, False]
        assert [app.partition("other", "!order").skip_head() for _ in range(3)] == [True, True, False]
        assert [waiting.cancel(), app.queue("other").purge(), app.queue("other").purge()] == ["CANCELLED", 1, 0]
        assert app.tasks(queue="other").purge_all() == 4
        app.queue("q").configure(max_running=3)
        assert app.queue("q").configure(weight=2).max_running == 3
    assert [(task.id, task.state) for task in app.tasks()] == [(failed.id, "QUEUED")]


@pytest.mark.parametrize("shop", [postgresql, mariadb], indirect=True)
def test_partition_is_configured_although_it_empties_before_the_commit(shop):
    shop.send.using(partition="p").enqueue()
    with shop.atomic():
        assert shop.app.partition("q", "p").configure(weight=5)
        work_off(shop.app.store)
    assert shop.app.partition("q", "p").info().weight == 5


@pytest.mark.parametrize("shop", [postgresql], indirect=True)
def test_cancelled_task_is_replaced_although_a_worker_is_checking_it_at_the_commit(shop, monkeypatch):
    send, store = shop.send.using(key="reminder", key_until="finished"), shop.app.store
    old = send.enqueue()
    with shop.atomic():
        assert old.cancel() == "CANCELLED"
        new = send.enqueue()
        deferral = Settle(items=[Settlement(delivery, Defer(0)) for delivery in claim(store)])
        clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: store.settle(deferral))
        monkeypatch.setattr("taskmq.django.task_changes.time", clock)
    assert (old.state(), new.state(), new.duplicate) == ("CANCELLED", "QUEUED", False)


def test_purge_starts_no_step_in_another_queue(shop):
    workflow = shop.app.start(shop.send.using(queue="other", after=ended(shop.send.step())).step())
    with shop.atomic():
        shop.app.queue("q").purge()
    assert [step.state for step in workflow.steps()] == ["CANCELLED", "CANCELLED"]


def test_erasing_a_customer_is_rejected_inside_a_transaction(shop):
    handle = shop.send.using(partition="acme").enqueue()
    with shop.atomic(), pytest.raises(ConfigError, match="on_commit"):
        shop.app.customer("acme").erase()
    assert handle.state() == "QUEUED"
    assert shop.app.customer("acme").erase() == (1, [], [], [])


@pytest.mark.parametrize("shop", [postgresql], indirect=True)
def test_cancelling_a_workflow_takes_each_lock_once(shop, monkeypatch):
    lock_names = []
    monkeypatch.setattr("taskmq._stores.sql.postgresql.session._insert_lock", lambda name: lock_names.append(name) or 1)
    workflow = shop.app.start([shop.send.step(number) for number in range(300)])
    with shop.atomic():
        workflow.cancel()
    _root_lock, *step_locks = lock_names
    assert len(step_locks) == len(set(step_locks)) > 0


def test_pauses_of_handlers_and_of_customers_in_later_queues_follow_the_transaction(shop):
    app = shop.app
    shop.send.enqueue()

    def pause():
        app.handler("h").pause()
        app.customer("acme").pause()
        app.customer("acme").configure(weight=2)

    def read_settings():
        return app.handler("h").info().paused, app.store.customer_record("acme")[:2]

    with shop.rolled_back():
        pause()
    assert read_settings() == (False, (False, None))
    with shop.atomic():
        pause()
        with pytest.raises(InvalidArgument, match="no app, worker or unfinished task has the handler"):
            app.handler("unknown").pause()
    assert read_settings() == (True, (True, 2))
    app.ref("other", queue="later", partition="acme").enqueue()
    assert [(info.queue, info.paused) for info in app.customer("acme", queue="later").info()] == [("later", True)]


def test_replacing_and_cancelling_by_key_follow_the_transaction(shop):
    remind = shop.send.using(key="visit", replace=True)
    old = remind.enqueue("old")
    with shop.rolled_back():
        remind.enqueue("rolled back")
        shop.send.cancel_key("visit")
    assert [(task.id, task.state) for task in shop.app.by_key("visit")] == [(old.id, TaskState.QUEUED)]
    with shop.atomic():
        old.cancel()
        skipped = remind.enqueue("skipped")
        shop.send.cancel_key("visit")
        new = remind.enqueue("new")
    assert (old.state(), new.state()) == (TaskState.CANCELLED, TaskState.QUEUED)
    assert skipped.id not in [task.id for task in shop.app.tasks(state="queued")]
    assert [task.id for task in shop.app.by_key("visit")] == [new.id]
    with shop.atomic():
        shop.send.cancel_key("visit")
    assert new.state() is TaskState.CANCELLED


@pytest.mark.parametrize("shop", [sqlite, postgresql, mariadb], indirect=True)
def test_by_key_finds_the_task_of_the_open_transaction(shop):
    remind = shop.send.using(key="visit", replace=True)
    remind.enqueue("old")
    with shop.rolled_back():
        new = remind.enqueue("new")
        assert [task.id for task in shop.app.by_key("visit")] == [new.id]


@pytest.mark.parametrize(("last_call", "arguments"), [("cancel", []), ("replace", ["second"]), ("undone", ["first"])])
def test_another_store_gets_only_the_last_call_for_a_key(backend, last_call, arguments):
    """A worker could claim the task of an earlier call before the later call has reached the store."""
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        send = app.ref("send")
        with transaction.atomic():
            send.using(key="visit", replace=True).enqueue("first")
            with transaction.atomic():
                if last_call == "replace":
                    send.using(key="visit", replace=True).enqueue("second")
                else:
                    send.cancel_key("visit")
                transaction.set_rollback(last_call == "undone")
        assert [task.args[0] for task in app.tasks()] == arguments


def test_key_in_another_store_changes_its_customer_only_after_cancel_key(backend):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        acme, bolt = (app.ref("send").using(key="visit", replace=True, partition=name) for name in ("acme", "bolt"))
        with transaction.atomic():
            acme.enqueue("first")
            with pytest.raises(IdempotencyConflict, match="another customer"):
                bolt.enqueue("second")
        with transaction.atomic():
            with pytest.raises(IdempotencyConflict, match="another customer"):
                bolt.enqueue("third")
            app.ref("send").cancel_key("visit")
            bolt.enqueue("fourth")
        assert {task.args[0]: task.state for task in app.tasks()} == {"first": "CANCELLED", "fourth": "QUEUED"}


def test_key_that_cannot_be_replaced_in_another_store_is_rejected_before_the_commit(backend):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        send = app.ref("send")
        send.using(key="invoice").enqueue("first")
        with transaction.atomic():
            with pytest.raises(IdempotencyConflict):
                send.using(key="invoice", replace=True).enqueue("second")
            with pytest.raises(IdempotencyConflict):
                send.cancel_key("invoice")
            send.enqueue("unrelated")
        assert sorted(task.args[0] for task in app.tasks(state="queued")) == ["first", "unrelated"]


def test_schedule_in_another_store_runs_only_after_the_commit_of_its_definition(backend):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        acme, bolt = (app.ref("sync").using(partition=name) for name in ("acme", "bolt"))
        for version in ("new", "changed"):
            with transaction.atomic():
                schedule = app.schedule("sync", acme.message(version), every="1h")
                with pytest.raises(ScheduleNotFound, match=r"only when atomic\(\) commits"):
                    schedule.run()
                transaction.on_commit(schedule.run)
        with transaction.atomic():
            with pytest.raises(InvalidArgument, match="another customer"):
                app.schedule("sync", bolt.message(), every="1h")
            schedule.pause()
            schedule.run()
        assert sorted(task.args[0] for task in app.tasks()) == ["changed", "changed", "new"]


def test_conflict_after_the_commit_keeps_the_later_calls_of_the_block(backend):
    from django.db import transaction

    def sell(send):
        with transaction.atomic():
            send.using(key="invoice-7").enqueue("12 EUR")
            send.using(partition="bolt").enqueue("receipt")

    with backend(url="memory://", namespace="conflicts") as app:
        send = app.ref("h")
        send.using(key="invoice-7").enqueue("10 EUR")
        with pytest.raises(IdempotencyConflict, match="The transaction has committed"):
            sell(send)
        assert sorted(task.args[0] for task in app.tasks()) == ["10 EUR", "receipt"]
