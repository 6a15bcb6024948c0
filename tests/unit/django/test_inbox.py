"""Django's backend takes the inbox's settings, and Django's tests never reach the real table."""

import uuid
from contextlib import closing

import pytest

from taskmq import TaskMQError
from taskmq._app.inbox import earlier_rows
from taskmq._app.inbox.schema import create_statements
from taskmq._stores.registry import open_schema
from taskmq.testing import Sandbox
from tests.support.inbox import Sender
from tests.support.servers import redis_server
from tests.unit.django.databases import add_database, django_test_run, mariadb, postgresql, sqlite

INSERT = "INSERT INTO shop_inbox (handler, arguments) VALUES ('tests.unit.django.django_tasks.due', '[\"2027-01-05\"]')"


@pytest.fixture(params=[sqlite, postgresql, mariadb])
def connection(request, site, tmp_path):
    with closing(add_database(f"shop_{uuid.uuid4().hex}", request.param(tmp_path))) as connection:
        yield connection


def execute(connection, *statements):
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def test_row_in_djangos_database_calls_a_django_task(backend, tasks, connection):
    execute(connection, *create_statements(connection.vendor, "shop_inbox"), INSERT)
    with backend(database=connection.alias, inbox="shop_inbox") as app:
        open_schema(app.config.url).up()
        with app.worker() as worker:
            assert worker.drain(60)
        (task,) = app.tasks()
        assert (task.priority, tasks.due.get_result(task.id).return_value) == (9, "Tuesday")


def test_call_in_atomic_follows_the_rows_of_its_order(backend, connection):
    from django.db import transaction

    numbers, insert = [], "INSERT INTO shop_inbox (handler, arguments) VALUES ('save', '[{}]')".format
    execute(connection, *create_statements(connection.vendor, "shop_inbox"), insert(1))
    with backend(database=connection.alias, inbox="shop_inbox") as app:
        open_schema(app.config.url).up()
        save = app.task(name="save", ordered_by="doc")(lambda number: numbers.append(number))
        with transaction.atomic(using=connection.alias):
            execute(connection, insert(2))
            save.enqueue(3)
        with app.worker() as worker:
            assert worker.drain(60)
    assert numbers == [1, 2, 3]


@pytest.fixture
def redis_app(backend, connection):
    """Return an app with its tasks in Redis, its inbox in Django's database, and the ordered handler ``save``."""
    from taskmq.django.database import store_url

    execute(connection, *create_statements(connection.vendor, "shop_inbox"))
    urls = {"url": redis_server().url(f"{uuid.uuid4().hex}:"), "inbox_url": store_url(connection.alias)}
    with backend(database=connection.alias, inbox="shop_inbox", **urls) as app:
        app.task(name="save", partition=lambda customer: customer, ordered_by=lambda customer: customer)(
            lambda customer: None
        )
        yield app


def insert_row(connection, handler, customer, error="NULL"):
    values = f"'{handler}', '[\"{customer}\"]', '{customer}', {error}"
    execute(connection, f"INSERT INTO shop_inbox (handler, arguments, customer, error) VALUES ({values})")


def test_deferred_call_behind_a_rejected_row_raises_before_the_commit(redis_app, connection):
    from django.db import transaction

    save = redis_app.handlers["save"]
    insert_row(connection, "save", "acme", "'wrong'")
    insert_row(connection, "save", "bolt")
    with transaction.atomic(using=connection.alias):
        insert_row(connection, "save", "bolt")  # on SQLite, the transaction now has the write lock
        with pytest.raises(TaskMQError, match="would pass row 1"):
            save.enqueue("acme")
        with pytest.raises(TaskMQError, match="would pass row 1"):
            redis_app.start(save.step("acme"))
        save.enqueue("bolt")
    assert [task.customer for task in redis_app.tasks()] == ["bolt"] * 3


def test_committed_call_passes_a_row_whose_handler_is_unknown(redis_app, connection, monkeypatch, caplog):
    from django.db import transaction

    monkeypatch.setattr(earlier_rows, "MAX_WAIT", 0.05)
    save = redis_app.handlers["save"]
    insert_row(connection, "newer", "acme")
    with pytest.raises(TaskMQError, match="would pass row 1"):
        save.enqueue("acme")  # outside a transaction, the caller can repeat the call
    with transaction.atomic(using=connection.alias):
        handles = [save.enqueue("acme"), redis_app.start(save.step("acme"))]
    assert all(redis_app.get(handle.id) for handle in handles)
    assert [record.levelname for record in caplog.records if "passes row 1 " in record.message] == ["ERROR"] * 2


def test_row_that_blocks_a_call_after_the_commit_spares_the_others(redis_app, connection):
    from django.db import transaction

    @transaction.atomic(using=connection.alias)
    def save_all():
        for customer in ("acme", "bolt"):
            redis_app.handlers["save"].enqueue(customer)
        insert_row(connection, "save", "acme", "'wrong'")

    with pytest.raises(TaskMQError, match="would pass row 1"):
        save_all()
    assert [task.customer for task in redis_app.tasks()] == ["bolt"]


def test_sandbox_converts_the_rows_of_a_test_case_and_not_the_real_ones(backend, tasks, connection, tmp_path):
    from django.db import transaction

    test_case = transaction.atomic(using=connection.alias)
    test_case._from_testcase = True
    with closing(Sender("sqlite", tmp_path)) as real_sender, django_test_run():
        real_sender.insert("tests.unit.django.django_tasks.add", [1])
        options = {"database": connection.alias, "inbox": "shop_inbox", "inbox_url": real_sender.url}
        with backend(**options) as app, Sandbox(app) as sandbox:
            with test_case:
                assert sandbox.run() == 0  # the missing table must not abort the transaction
                execute(connection, "SELECT 1")
            execute(connection, *create_statements(connection.vendor, "shop_inbox"))
            with test_case:
                execute(connection, INSERT)
                assert (sandbox.run(), len(sandbox.enqueued(tasks.due))) == (1, 1)
        assert real_sender.errors() == [None]
