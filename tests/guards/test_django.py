"""Django projects whose store is not their database, so that their calls wait for the commit."""

import uuid
from contextlib import ExitStack, closing, suppress

from taskmq import Debounce, TaskMQError
from taskmq._app.inbox.schema import create_statements
from taskmq.testing import Sandbox
from tests.support.redis_cluster import wait_until
from tests.unit.conftest import site  # noqa: F401  # a fixture
from tests.unit.django.conftest import backend, tasks  # noqa: F401  # fixtures
from tests.unit.django.databases import add_database, django_test_run, sqlite

# ruff: noqa: F811  # the tests' parameters name the imported fixtures


def test_calls_whose_earlier_tasks_run_before_the_commit_are_made_after_it(backend):
    from django.db import transaction

    committed_version, copies = 1, {}
    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:

        @app.task
        def copy(target: str) -> None:
            copies[target] = committed_version

        def save_profile():
            copy.using(debounce=Debounce("index", wait=0.01)).enqueue("index")
            copy.using(key="backup", key_until="started").enqueue("backup")

        save_profile()
        with ExitStack() as workers:
            with transaction.atomic():
                save_profile()
                workers.enter_context(app.worker(concurrency=1))
                wait_until(lambda: copies == {"index": 1, "backup": 1}, "the earlier tasks do not run")
                committed_version = 2
            wait_until(lambda: copies == {"index": 2, "backup": 2}, "the calls are not made after the commit")


def test_call_whose_id_was_read_is_not_made_after_a_rollback(backend):
    from django.db import transaction

    with backend(url="memory://", namespace=uuid.uuid4().hex) as app:
        with transaction.atomic():
            with suppress(TaskMQError):
                assert app.ref("bill", key="bill-7").enqueue(7).id
            transaction.set_rollback(True)
        assert list(app.tasks()) == []


def test_plain_sandbox_in_a_test_case_runs_the_rows_of_the_test_database(backend, tmp_path):
    from django.db import transaction

    documents = []
    with closing(add_database(f"shop_{uuid.uuid4().hex}", sqlite(tmp_path))) as connection, django_test_run():
        test_case = transaction.atomic(using=connection.alias)
        test_case._from_testcase = True
        with backend(database=connection.alias, inbox="shop_inbox") as app, test_case, connection.cursor() as cursor:
            app.task(name="publish")(lambda document: documents.append(document))
            for statement in create_statements("sqlite", "shop_inbox"):
                cursor.execute(statement)
            with Sandbox(app) as sandbox:
                cursor.execute("INSERT INTO shop_inbox (handler, arguments) VALUES ('publish', '[7]')")
                sandbox.run()
    assert documents == [7]
