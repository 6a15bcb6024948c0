"""A call never drops, replaces or cancels another customer's task (model.md §7)."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy

from taskmq import (
    App,
    ConfigError,
    Debounce,
    IdempotencyConflict,
    InvalidArgument,
    Limit,
    QueueConfig,
    TaskState,
    current,
)
from taskmq.testing import Sandbox
from tests.stores.factories import URLS, WITH_CLUSTER
from tests.support.waiting import until

FUTURE = datetime.now(UTC) + timedelta(days=1)
DRIVERS = {"postgresql": "postgresql+psycopg", "mysql": "mysql+pymysql", "mariadb": "mysql+pymysql"}
REMEDIES = "key '7' .* of another customer.*put the customer into the key, or pass partition=None"

on_sqlite = pytest.mark.parametrize("clinics", ["sqlite"], indirect=True)


class Clinics:
    """An app whose handler ``send`` has its own queue, so that its tasks wait until ``work_off``."""

    def __init__(self, app):
        self.app, self.sent = app, []
        self.send = app.task(name="send", queue="mail")(lambda text: self.sent.append((current().customer, text)))
        self._run_action = app.task(name="run_action")(self._record_outcome)

    def _record_outcome(self):
        try:
            self._outcome = self._action()
        except (IdempotencyConflict, InvalidArgument) as error:
            self._outcome = error

    def within(self, customer, action):
        """Call ``action`` in a task of this customer, and return its result."""
        self._action = action
        self._run_action.using(partition=customer).enqueue()
        self.app.run_worker(burst=True, queues=["default"], concurrency=1)
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    def call(self, form, customer, **options):
        """Make the same call with the key 7, with one of the ways to give it a customer."""
        send = self.send.using(key=7, **options)
        if form == "named":
            return send.using(partition=customer).enqueue("private")
        if form == "ordered":
            return send.using(partition=customer, ordered_by="user").enqueue("private")
        if form == "workflow":
            return self.within(customer, lambda: self.app.start(self.send.step("private"), key=7, **options))
        return self.within(customer, lambda: send.enqueue("private"))

    def work_off(self):
        self.app.run_worker(burst=True, queues=["mail"], concurrency=1)
        return sorted(self.sent, key=str)

    def count(self):
        return len(list(self.app.tasks(queue="mail")))


@pytest.fixture(params=WITH_CLUSTER)
def clinics(request, tmp_path):
    with App(URLS[request.param](tmp_path)) as app:
        yield Clinics(app)


@pytest.mark.parametrize("form", ["named", "ordered", "inherited", "workflow"])
def test_key_of_another_customer_is_rejected(clinics, form):
    first = clinics.call(form, "acme")
    for _ in ("waiting", "finished"):
        count = clinics.count()
        with pytest.raises(IdempotencyConflict, match=REMEDIES) as caught:
            clinics.call(form, "bolt")
        assert (caught.value.key, caught.value.task_id, caught.value.differs) == ("7", first.id, ("partition",))
        assert "private" not in str(caught.value)
        assert "acme" not in str(caught.value)
        assert clinics.call(form, "acme").id == first.id
        assert clinics.count() == count
        assert clinics.work_off() == [("acme", "private")]


@pytest.mark.parametrize("options", [{}, {"key_ttl": "30d"}])
@pytest.mark.parametrize("customers", [("acme", None), (None, "acme")])
def test_call_or_holder_without_a_customer_matches_any(clinics, customers, options):
    first, second = (clinics.call("ordered", customer, **options) for customer in customers)
    assert (second.id, second.duplicate) == (first.id, True)


@pytest.mark.parametrize("is_holder_stored", [False, True])
def test_batch_with_a_conflict_stores_nothing(clinics, is_holder_stored):
    acme, bolt = (
        clinics.send.using(key=7, ordered_by="user", partition=name).message("a") for name in ("acme", "bolt")
    )
    if is_holder_stored:
        clinics.app.enqueue_many([acme])
    with pytest.raises(IdempotencyConflict, match=REMEDIES):
        clinics.app.enqueue_many([clinics.send.message("b"), *([] if is_holder_stored else [acme]), bolt])
    assert clinics.count() == is_holder_stored


@pytest.mark.parametrize("form", ["ordered", "inherited"])
def test_key_that_outlives_its_record_keeps_its_customer(clinics, form):
    options = {"key_ttl": "1h", "retention": 0}
    first = clinics.call(form, "acme", **options)
    clinics.work_off()
    with pytest.raises(IdempotencyConflict):
        clinics.call(form, "bolt", **options)
    assert clinics.call(form, "acme", **options).id == first.id


@on_sqlite
def test_stored_digest_is_that_of_a_call_without_the_customer(clinics):
    clinics.call("inherited", "acme")
    (holder,) = clinics.app.store.key_holders([("mail", "7")])
    assert holder.digest == clinics.send.using(key=7).message("private").digest()


@pytest.mark.parametrize("form", ["named", "ordered", "inherited"])
@pytest.mark.parametrize("is_finished", [False, True])
def test_replacement_changes_the_customer_only_after_cancel_key(clinics, form, is_finished):
    options = {"replace": True, "run_after": datetime(2020, 1, 1, tzinfo=UTC) if is_finished else FUTURE}
    first = clinics.call(form, "acme", **options)
    if is_finished:
        clinics.work_off()
    with pytest.raises(IdempotencyConflict, match=REMEDIES):
        clinics.call(form, "bolt", **options)
    assert first.state() is (TaskState.SUCCEEDED if is_finished else TaskState.SCHEDULED)
    clinics.send.cancel_key(7)
    assert not clinics.call(form, "bolt", **options).duplicate


@pytest.mark.parametrize("clinics", ["sqlite", "postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize("replace", [False, True])
def test_transaction_cannot_use_another_customers_key(clinics, is_committed, replace):
    clinics.send.enqueue("other")
    with transaction(clinics.app.config.url) as connection:
        first = clinics.call("ordered", "acme", replace=replace, connection=None if is_committed else connection)
        with pytest.raises(IdempotencyConflict, match=REMEDIES):
            clinics.call("ordered", "bolt", replace=replace, connection=connection)
        if replace:
            clinics.send.using(connection=connection).cancel_key(7)
            clinics.call("ordered", "bolt", replace=True, connection=connection)
        else:
            assert clinics.call("ordered", "acme", connection=connection).id == first.id
    clinics.work_off()
    assert set(clinics.sent) == {(None, "other"), ("bolt" if replace else "acme", "private")}


@contextmanager
def transaction(url):
    scheme, _, address = url.partition(":")
    engine = sqlalchemy.create_engine(f"{DRIVERS.get(scheme, scheme)}:{address}".replace("?synchronous=off", ""))
    with engine.begin() as connection:
        connection.exec_driver_sql("SELECT count(*) FROM taskmq_keys")  # takes MariaDB's snapshot
        yield connection
    engine.dispose()


@pytest.mark.parametrize("form", ["named", "ordered"])
def test_each_customer_has_its_own_key_until_started(clinics, form):
    handles = [clinics.call(form, customer, key_until="started") for customer in ("acme", "bolt", "acme", "bolt")]
    assert [handle.id for handle in handles[2:]] == [handle.id for handle in handles[:2]]
    assert handles[0].info().key == "7"
    assert clinics.work_off() == [("acme", "private"), ("bolt", "private")]


def test_longest_keys_until_started_stay_distinct(clinics):
    sends = [clinics.send.using(key="é" * 255 + end, key_until="started", partition="acme") for end in "aba"]
    assert [send.enqueue("text").duplicate for send in sends] == [False, False, True]
    with pytest.raises(IdempotencyConflict, match=r"key 'é+a?' .*arguments"):
        sends[0].enqueue("other text")


def test_debounced_task_is_neither_replaced_nor_held_up_by_another_customer(clinics):
    send = clinics.send.using(debounce=Debounce(7, wait="1h"))
    acme, bolt = (send.using(partition=customer).enqueue("old") for customer in ("acme", "bolt"))
    assert (acme.info().debounce, bolt.duplicate) == ("7", False)
    clinics.app.customer("acme").pause()
    send = clinics.send.using(debounce=Debounce(7, wait=0.001))
    assert send.using(partition="acme").enqueue("new").id == acme.id
    assert clinics.within("bolt", lambda: send.using(partition="bolt").enqueue("new")).id == bolt.id
    until(clinics.work_off)
    assert clinics.sent == [("bolt", "new")]


@on_sqlite
@pytest.mark.parametrize("route", ["enqueue", "debounce", "spawn", "start"])
def test_ordered_batch_task_must_decline_its_customer(clinics, route):
    order = {"debounce": Debounce(7, wait="1s")} if route == "debounce" else {"ordered_by": "account"}
    book = clinics.app.batch(name="book", queue="mail", size=2, **order)(lambda entries: None)
    calls = {
        "spawn": lambda task: current().spawn("book", task.message("salary")),
        "start": lambda task: clinics.app.start(task.step("salary")),
    }
    call = calls.get(route, lambda task: task.enqueue("salary"))
    with pytest.raises(InvalidArgument, match=r"book .* cannot inherit the customer 'acme': pass partition=None"):
        clinics.within("acme", lambda: call(book))
    assert clinics.count() == 0
    clinics.within("acme", lambda: call(book.using(partition=None)))
    assert [task.customer for task in clinics.app.tasks(handler="book")] == [None]


@on_sqlite
def test_task_fails_if_it_returns_an_ordered_batch_step(clinics):
    book = clinics.app.batch(name="book", queue="mail", size=2, ordered_by="account")(lambda entries: None)
    handle = clinics.app.task(name="payroll", partition="acme")(lambda: book.step("salary")).enqueue()
    clinics.app.run_worker(burst=True, queues=["default"])
    assert (handle.state(), clinics.count()) == (TaskState.FAILED, 0)
    assert "pass partition=None" in handle.info().error


@pytest.mark.parametrize("clinics", ["redis", "redis-cluster"], indirect=True)
def test_only_a_cluster_refuses_a_constant_limit_key_across_queues(clinics, request):
    for queue in ("a", "b"):
        clinics.app.task(name=queue, queue=queue, limit=Limit("provider", 2))(lambda: None)
    assert clinics.app.run_worker(burst=True, queues=["mail"]) == 0
    if request.node.callspec.params["clinics"] == "redis":
        assert clinics.app.run_worker(burst=True, queues=["a"]) == 0
        return
    with pytest.raises(ConfigError, match=r"queues a, b share the limit key 'provider'.*each queue its own key"):
        clinics.app.run_worker(burst=True, queues=["a"])


def test_cancel_key_in_a_task_rejects_the_key_of_another_customer(clinics):
    reminder = clinics.call("named", "acme", replace=True)
    with pytest.raises(IdempotencyConflict, match="of another customer"):
        clinics.within("bolt", lambda: clinics.send.cancel_key(7))
    with pytest.raises(IdempotencyConflict, match="of another customer"):
        clinics.send.using(partition="bolt").cancel_key(7)
    assert reminder.state() is TaskState.QUEUED
    for customer, send in [("acme", clinics.send), ("bolt", clinics.send.using(partition=None))]:
        reminder = clinics.call("named", "acme", replace=True)
        clinics.within(customer, lambda send=send: send.cancel_key(7))
        assert reminder.state() is TaskState.CANCELLED


def test_schedule_of_another_customer_is_not_replaced(clinics):
    def schedule(customer, every="365d"):
        return clinics.app.schedule("visit", clinics.send.using(partition=customer).message("text"), every=every)

    schedule("acme")
    with pytest.raises(InvalidArgument, match="belongs to another customer"):
        schedule("bolt")
    schedule("acme", "2h").delete()
    schedule("bolt").run()
    assert clinics.work_off() == [("bolt", "text")]


@pytest.mark.parametrize(("share", "position"), [("starts", 3), (None, 0)])
def test_priority_counts_between_the_orders_of_an_aging_queue_only_without_turns(share, position):
    app, accounts = App("memory://", queues={"default": QueueConfig(order="aging", share=share)}), []
    book = app.task(name="book", ordered_by=lambda account: account)(lambda account: accounts.append(account))
    with Sandbox(app) as sandbox:
        for account in range(4):
            book.using(priority=9 * (account == 3)).enqueue(account)
        sandbox.run()
    assert accounts.index(3) == position
