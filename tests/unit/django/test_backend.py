"""The backend for Django's Tasks framework, tested with the settings of its example project."""

import sqlite3
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, suppress
from datetime import UTC, date, datetime, timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any
from urllib.parse import unquote_plus

import pytest

from taskmq import (
    App,
    ConfigError,
    Debounce,
    IdempotencyConflict,
    QueueConfig,
    Retry,
    TaskMQError,
    TaskNotFound,
    TaskState,
    current,
)
from taskmq.testing import Sandbox
from tests.support.mysqldb import need_mysqldb
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until
from tests.unit.django.databases import DJANGO, add_database, django_test_run, mariadb, postgresql, sqlite

ROOT = Path(__file__).parents[3]

Settings = Callable[..., AbstractContextManager[App]]


def work_off(app: App) -> None:
    with app.worker(concurrency=1) as worker:
        assert worker.drain(60)


def test_example_project_runs(site: Any) -> None:
    """A worker checks each sign-up in a child process that sets up Django again, and exits cleanly on SIGTERM."""
    from django.test import Client

    client = Client(headers={"host": "localhost"})
    check = client.post("/accounts", {"name": "Ada", "email": "ada@example.org"}).json()["check"]
    command = [sys.executable, "-m", DJANGO, "taskmq", "worker", "--pool", "processes", "--concurrency", "1"]
    with subprocess.Popen(command, cwd=ROOT) as worker:
        try:
            assert site.check_account.get_backend().app.store.watch(check, 60)
        finally:
            worker.terminate()
    assert worker.returncode == 0
    assert client.get(f"/checks/{check}").json() == {"status": "SUCCESSFUL", "errors": 0}
    assert site.User.objects.get(username="Ada").is_active


@pytest.mark.parametrize("database", [sqlite, postgresql, mariadb])
def test_a_task_is_a_part_of_the_transaction(
    tasks: Any, backend: Settings, tmp_path: Path, database: Callable[[Path], dict[str, Any]]
) -> None:
    """In Django's own database a task exists if and only if the transaction commits in which it was enqueued."""
    from django.core.management import call_command
    from django.db import transaction
    from django.tasks.exceptions import TaskResultDoesNotExist

    alias = database.__name__
    connection = add_database(alias, database(tmp_path))
    with backend(database=alias) as app:
        call_command("migrate", database=alias, verbosity=0)
        with suppress(ZeroDivisionError), transaction.atomic(using=alias):
            lost = tasks.add.enqueue(1)
            _ = 1 / 0
        with transaction.atomic(using=alias):
            committed = tasks.add.enqueue(1, other=2)
            assert not app.store.get([committed.id])[0]
        alone = tasks.add.enqueue(3)
        work_off(app)
        with pytest.raises(TaskResultDoesNotExist):
            tasks.add.get_result(lost.id)
        for result, value in ((committed, 3), (alone, 4)):
            result.refresh()
            assert result.return_value == value
    connection.close()


@pytest.mark.parametrize("database", [sqlite, postgresql, mariadb])
def test_complete_uses_the_current_transaction(
    backend: Settings, tmp_path: Path, database: Callable[[Path], dict[str, Any]]
) -> None:
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.db import transaction

    alias = f"complete_{database.__name__}"
    connection = add_database(alias, database(tmp_path))
    with backend(database=alias) as app:
        call_command("migrate", database=alias, verbosity=0)

        @app.task(name="sign_up", retry=Retry(max_attempts=3, base=0.001))
        def sign_up() -> None:
            with pytest.raises(TaskMQError, match=r"inside transaction\.atomic"):
                current().complete()
            with transaction.atomic(using=alias):
                User.objects.using(alias).create(username=f"user{current().attempt}")
                current().checkpoint("inside", int)
                current().complete(result=current().attempt)
                if current().attempt == 1:
                    raise OSError("before the commit")
            raise OSError("after the commit")

        handle = sign_up.enqueue()
        with app.worker(concurrency=1):
            assert handle.result(60) == 2
        assert [user.username for user in User.objects.using(alias)] == ["user2"]
    connection.close()


@pytest.fixture(params=[sqlite, postgresql, mariadb, "elsewhere"])
def bank(request: pytest.FixtureRequest, backend: Settings, tmp_path: Path) -> Iterator[Any]:
    """An app whose store is Django's database or another one, with that database's ``atomic`` and its users."""
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.db import transaction

    is_shared, alias = request.param != "elsewhere", f"bank_{uuid.uuid4().hex}"
    connection = add_database(alias, (request.param if is_shared else sqlite)(tmp_path))
    with backend(database=alias, **({} if is_shared else {"url": "memory://"})) as app:
        call_command("migrate", database=alias, verbosity=0)
        yield SimpleNamespace(app=app, atomic=partial(transaction.atomic, using=alias), users=User.objects.using(alias))
    connection.close()


def test_checkpoints_and_messages_follow_the_transaction(bank: Any) -> None:
    app, bookings = bank.app, []

    def book(name: str) -> None:
        bookings.append(bank.users.create(username=name).username)

    @app.task(name="credit", retry=Retry(max_attempts=1))
    def credit() -> list[object]:
        task = current()
        if task.epoch == 1:
            with suppress(OSError), bank.atomic():
                task.checkpoint("book", book, "rolled back")
                task.advance("rows", 1)
                raise OSError("a later check fails")
        with bank.atomic():
            task.checkpoint("book", book, "first")
            first_worker.ask_to_stop()
            task.checkpoint("book again", book, "second")
        with bank.atomic():
            task.sleep("pause", 0.05)
        return [task.cursor("rows"), task.receive("approval"), task.receive("note", topic="notes")]

    @app.task(name="waits_inside")
    def waits_inside() -> None:
        with bank.atomic():
            current().checkpoint("book", book, "never")
            current().sleep("pause", 60)

    handle = credit.enqueue()
    first_worker = app.worker(concurrency=1)
    first_worker.start()
    first_worker.join()
    with app.worker(concurrency=1):
        with pytest.raises(TaskMQError, match="would roll that checkpoint back"):
            waits_inside.enqueue().result(60)
        until(lambda: handle.status().waiting_for == ["approval"])
        for value in ("rolled back", "committed"):
            with suppress(OSError), bank.atomic():
                app.handle(handle.id).send("approval", value)
                handle.post("notes", value)
                if value == "rolled back":
                    raise OSError("a later check fails")
        assert handle.result(60) == [None, "committed", "committed"]
    assert bookings == ["rolled back", "first", "second", "never"]
    assert sorted(user.username for user in bank.users) == ["first", "second"]


def test_child_exists_only_if_the_transaction_commits(bank: Any) -> None:
    app, names = bank.app, []
    child = app.task(name="child")(lambda name: names.append(name) or name)

    @app.task(name="parent")
    def parent() -> object:
        if current().epoch == 1:
            with suppress(OSError), bank.atomic():
                current().spawn("child", child.message("rolled back"))
                raise OSError("a later check fails")
        with bank.atomic():
            handle = current().spawn("child", child.message("committed"))
        return current().result(handle)

    with app.worker(concurrency=1):
        assert (parent.enqueue().result(60), names) == ("committed", ["committed"])


def test_thread_of_an_async_checkpoint_keeps_no_connection(backend: Settings, tmp_path: Path) -> None:
    from django.db import connections

    add_database("steps", sqlite(tmp_path))
    with backend(url="memory://", database="steps") as app:
        wrappers = []

        def query() -> None:
            wrappers.append(connections["steps"])
            wrappers[0].ensure_connection()

        @app.task(name="async_step")
        async def async_step() -> None:
            await current().acheckpoint("query", query)

        with app.worker():
            async_step.enqueue().result(60)
    assert wrappers[0].connection is None


def test_unsupported_database_is_rejected(site: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from django.core.exceptions import ImproperlyConfigured

    from taskmq.django.database import store_url

    need_mysqldb()
    options = {"read_default_file": "my.cnf"}
    add_database("filed", {"ENGINE": "django.db.backends.mysql", "OPTIONS": options})
    add_database("old", {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"})
    monkeypatch.setitem(sys.modules, "psycopg.pq", None)
    for alias, expected_error in (
        ("filed", "'filed': its address is in a MySQL option file"),
        ("old", r"'old': that needs psycopg 3.*url"),
    ):
        with pytest.raises(ImproperlyConfigured, match=expected_error):
            store_url(alias)


def test_another_store_gets_a_task_after_the_commit(tasks: Any, backend: Settings) -> None:
    from django.db import transaction

    with backend(url="memory://") as app:
        with suppress(ZeroDivisionError), transaction.atomic():
            tasks.add.enqueue(1)
            _ = 1 / 0
        with transaction.atomic():
            committed = tasks.add.enqueue(2)
            assert not list(app.tasks())
        alone = tasks.add.enqueue(3)
        assert {task.id for task in app.tasks()} == {committed.id, alone.id}


def test_debounced_task_is_enqueued_after_the_commit(tasks: Any, backend: Settings) -> None:
    """In Django's own database, a debounced task waits for the commit while others join the transaction."""
    from django.db import transaction

    with backend(namespace="debounce") as app:
        plain, debounced = app.ref("h"), app.ref("h", debounce=Debounce("k", "1h"))
        first = debounced.enqueue(1)
        with suppress(ZeroDivisionError), transaction.atomic():
            debounced.enqueue(2)
            _ = 1 / 0
        with transaction.atomic():
            second, joined = app.enqueue_many([debounced.message(3), plain.message(4)])
            assert (first.info().args, joined.info().args) == ([1], [4])
        assert (second.id, first.info().args) == (first.id, [3])


def test_a_test_run_leaves_the_database_alone(tasks: Any, backend: Settings) -> None:
    """Django's tests have their tasks in memory: a server drops no database to which a store is connected."""
    with django_test_run(), backend(namespace="tests") as app:
        tasks.add.enqueue(1)
        assert app.store.name == "memory"


def test_results_follow_django_task_api(tasks: Any, backend: Settings) -> None:
    from asgiref.sync import async_to_sync
    from django.tasks import TaskResultStatus
    from django.tasks.exceptions import TaskResultDoesNotExist

    with backend(url="memory://", retry=Retry(max_attempts=2, base=0.001, jitter=False)) as app:
        lucky = tasks.unlucky_once.enqueue("Ada")
        failed = tasks.fail.enqueue()
        day = tasks.due.using(queue_name="mail", priority=-30).enqueue(date(2026, 12, 24))
        users = async_to_sync(tasks.count_users.aenqueue)()
        delayed = tasks.add.using(run_after=datetime.now(UTC) + timedelta(days=1)).enqueue(1)
        assert (lucky.status, lucky.args, lucky.attempts) == (TaskResultStatus.READY, ["Ada"], 0)
        with app.worker() as worker:
            for result in (lucky, failed, day, users):
                assert app.store.watch(result.id, 60)
                result.refresh()
            worker.drain(60)
        assert (lucky.return_value, lucky.attempts) == ("Ada: Unlucky", 2)
        assert (failed.status, failed.attempts) == (TaskResultStatus.FAILED, 2)
        assert [error.exception_class for error in failed.errors] == [ValueError, ValueError]
        assert 'raise ValueError("no")' in failed.errors[-1].traceback
        assert lucky.enqueued_at <= lucky.started_at <= lucky.last_attempted_at <= lucky.finished_at
        assert (day.args, day.return_value) == (["2026-12-24"], "Thursday")
        assert users.return_value[0] == 1
        restored_task = tasks.due.get_result(day.id).task
        assert (restored_task.queue_name, restored_task.priority) == ("mail", -50)
        assert tasks.add.get_result(delayed.id).task.run_after == delayed.task.run_after
        app.store.cancel([delayed.id])
        delayed.refresh()
        assert (delayed.status, delayed.errors[0].traceback) == (TaskResultStatus.FAILED, "CANCELLED")
        closing = tasks.close.enqueue(7)
        assert tasks.close.enqueue(7).id == closing.id
        work_off(app)
        closing.refresh()
        assert closing.attempts == 1
        for unknown in ("7" * 32, "no id"):
            with pytest.raises(TaskResultDoesNotExist):
                tasks.add.get_result(unknown)


def test_signals_fire_and_stale_connections_close(tasks: Any, backend: Settings) -> None:
    from django.db import connection
    from django.tasks.signals import task_enqueued, task_finished, task_started

    seen = []

    def note(sender: Any, task_result: Any, **_: Any) -> None:
        seen.append((task_result.status, task_result.attempts, len(task_result.errors), sys.exception() is not None))

    for signal in (task_enqueued, task_started, task_finished):
        signal.connect(note)
    with backend(url="memory://", retry=Retry(max_attempts=1)) as app:
        tasks.fail.enqueue()
        open_after = []
        app.hooks.add("after_run", lambda *_: open_after.append(connection.connection))
        work_off(app)
    for signal in (task_enqueued, task_started, task_finished):
        signal.disconnect(note)
    assert seen == [("READY", 0, 0, False), ("RUNNING", 1, 0, False), ("FAILED", 1, 1, True)]
    assert open_after == [None]


def test_options_keep_only_failed_tasks(tasks: Any, backend: Settings) -> None:
    with backend(url="memory://", retry=Retry(max_attempts=1), retention=0, failed_retention="1h") as app:
        tasks.fail.enqueue()
        work_off(app)
        assert [task.delete_at - task.finished_at for task in app.tasks(state="failed")] == [3600e6]


def test_django_priority_order_is_preserved(site: Any) -> None:
    from taskmq.django.mapping import from_priority, to_priority

    levels = [to_priority(priority) for priority in range(-100, 101)]
    assert levels == sorted(levels)
    assert set(levels) == set(range(10))
    assert levels[99] < levels[100] < levels[101]
    assert [to_priority(from_priority(level)) for level in range(10)] == list(range(10))


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [({"leese": 3}, "did you mean 'lease'"), ({"url": "nowhere"}, "is not a store's URL"), ({"retry": 3}, "retry 3")],
)
def test_system_check_reports_invalid_options(
    tasks: Any, backend: Settings, options: dict[str, Any], expected_error: str
) -> None:
    from django.core.checks import run_checks
    from django.test import override_settings

    with override_settings(TASKS={"default": {"BACKEND": "taskmq.django.TaskmqBackend", "OPTIONS": options}}):
        assert expected_error in next(
            message.msg for message in run_checks(databases=[]) if message.id == "taskmq.E001"
        )


def test_mail_outbox_is_not_taken_for_a_test_run(
    tasks: Any, backend: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django.core import mail

    monkeypatch.setattr(mail, "outbox", [], raising=False)
    with backend(namespace="staging") as app:
        assert app.store.name == "sqlite"


def test_tests_reach_a_real_store_only_through_test_url(tasks: Any, backend: Settings, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/real.db"
    with backend(url=url) as app:
        before = tasks.add.enqueue(1)  # as during an import, before the test runner has set up
        with django_test_run():
            tasks.add.enqueue(2)
            assert app.store.name == "memory"
    with django_test_run(), backend(url="memory://", test_url=url) as app:
        assert [task.id for task in app.tasks()] == [before.id]


def test_sandbox_runs_tasks_inside_a_test_case(tasks: Any, backend: Settings) -> None:
    """Handlers see the test's uncommitted rows, and the application's own atomic() blocks commit or roll back."""
    from django.contrib.auth.models import User
    from django.db import transaction
    from django.test import TestCase

    atomics = TestCase._enter_atomics()
    try:
        with django_test_run(), backend(namespace="case") as app, Sandbox(app) as sandbox:
            User.objects.create(username="uncommitted")
            users = User.objects.count()
            counted = tasks.count_users.enqueue()
            with suppress(ZeroDivisionError), transaction.atomic():
                tasks.add.enqueue(1)
                _ = 1 / 0
            with transaction.atomic():
                tasks.add.enqueue(2)
                assert len(sandbox.enqueued()) == 1
            assert sandbox.run() == 2
            counted.refresh()
            assert counted.return_value == [1, users]
            assert User.objects.count() == users
    finally:
        TestCase._rollback_atomics(atomics)


def test_sandbox_assertions_accept_django_tasks(tasks: Any, backend: Settings) -> None:
    with backend(url="memory://", namespace="asserted") as app, Sandbox(app) as sandbox:
        tasks.add.using(queue_name="mail", priority=100).enqueue(1)
        tasks.greet.enqueue("ada")
        sandbox.assert_enqueued(tasks.add, one=1)
        sandbox.assert_enqueued(tasks.add.using(queue_name="mail", priority=100), 1)
        assert [enqueued_task.arguments for enqueued_task in sandbox.enqueued(tasks.greet)] == [{"name": "ada"}]
        assert sandbox.enqueued(tasks.add.using(priority=-100)) == []


def test_schedule_decorator_accepts_a_django_task(tasks: Any, backend: Settings) -> None:
    with backend(url="memory://", namespace="scheduled") as app:
        assert app.cron("@daily", name="daily", args=("ada",))(tasks.greet) is tasks.greet
        with Sandbox(app):
            handle = app.schedule("daily").run()
            assert (handle.queue, handle.result()) == ("mail", "ada")


def test_each_async_attempt_has_its_own_orm_thread(tasks: Any, backend: Settings) -> None:
    with backend(url="memory://", namespace="threads") as app, app.worker(pool="asyncio"):
        handles = [app.handle(tasks.orm_thread.enqueue().id) for _ in range(2)]
        assert len({handle.result(timeout=60) for handle in handles}) == 2


@pytest.mark.parametrize("database", [sqlite, postgresql, mariadb, None])
def test_every_way_to_enqueue_joins_the_transaction(
    tasks: Any, backend: Settings, tmp_path: Path, database: Callable[[Path], dict[str, Any]] | None
) -> None:
    """Reads inside the transaction see its tasks, and waiting for them fails immediately. None: a separate store."""
    from asgiref.sync import async_to_sync
    from django.core.management import call_command
    from django.db import transaction

    alias = f"joined_{getattr(database, '__name__', 'other')}"
    connection = add_database(alias, (database or sqlite)(tmp_path))
    with backend(database=alias, **{} if database else {"url": "memory://"}) as app:
        call_command("migrate", "contenttypes", database=alias, verbosity=0)
        double = app.task(name="double")(lambda number: 2 * number)
        schedule = app.schedule("yearly", double.message(5), cron="@yearly")

        async def step_ids(workflow: Any) -> list[str]:
            return [step.id async for step in workflow.asteps()]

        def enqueue() -> list[Any]:
            result = tasks.add.enqueue(1)
            result.refresh()
            assert result.status == "READY"
            workflow = app.start(double.step(double.step(1)))
            handles = [double.enqueue(3), async_to_sync(double.aenqueue)(4), schedule.run(), workflow]
            assert handles[0].state() is TaskState.QUEUED
            with pytest.raises(TaskMQError, match="before the current transaction commits"):
                handles[0].result(timeout=5)
            assert app.handle(handles[0].id).state() is TaskState.QUEUED
            assert "has not committed" in app.why(handles[0].id)
            with pytest.raises(TaskMQError, match="before the current transaction commits"):
                async_to_sync(handles[0].aresult)(timeout=5)
            steps = [step.id for step in workflow.steps()]
            assert [app.get(step).handler for step in steps] == ["double", "double"]
            assert async_to_sync(step_ids)(workflow) == steps
            assert not list(handles[0].steps())
            if database is sqlite:
                assert double.enqueue(0).cancel() is TaskState.CANCELLED
            else:
                with pytest.raises(TaskMQError, match=r"cannot cancel task \w+ before the current transaction"):
                    handles[0].cancel()
            return handles

        with suppress(ZeroDivisionError), transaction.atomic(using=alias):
            handles = enqueue()
            _ = 1 / 0
        assert not list(app.tasks())
        for read in (handles[0].state, handles[0].result):
            with pytest.raises(TaskNotFound):
                read()
        with transaction.atomic(using=alias):
            handles = enqueue()
        with app.worker(concurrency=1):
            assert [handle.result(timeout=60) for handle in handles] == [6, 8, 10, 4]
    connection.close()


def test_store_works_with_pymysql_installed_as_mysqldb(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many Django projects call ``pymysql.install_as_MySQLdb()``, and their store's URL names ``+mysqldb``."""
    from taskmq._stores.sql.mysql.drivers import driver_of, pymysql_driver

    monkeypatch.setitem(sys.modules, "MySQLdb", import_module("pymysql"))
    assert driver_of("mysql+mysqldb") is pymysql_driver()


@pytest.mark.parametrize(
    ("owner", "name"),
    [("backends.base.base:BaseDatabaseWrapper", "run_on_commit"), ("transaction:Atomic", "_from_testcase")],
)
def test_backend_reports_a_name_that_django_lacks(tasks, monkeypatch, owner, name):
    from taskmq.django.backend import TaskmqBackend, _check_django

    _check_django.cache_clear()
    with monkeypatch.context() as patch:
        patch.setattr(resolve_name(f"django.db.{owner}"), name, property(fset=lambda *_: None), raising=False)
        with pytest.raises(ConfigError, match=name):
            TaskmqBackend("default", {})


def test_sqlite_transactions_take_the_write_lock_first(tasks: Any, backend: Settings, tmp_path: Path) -> None:
    """Store operations inside them do not deadlock. The system check warns about an explicit DEFERRED."""
    from django.core.checks import run_checks
    from django.db import transaction

    connection = add_database("locking", sqlite(tmp_path))
    with backend(database="locking", queues={"default": QueueConfig(weight=2)}) as app:
        with transaction.atomic(using="locking"):
            with (
                closing(sqlite3.connect(connection.settings_dict["NAME"], timeout=0)) as other_connection,
                pytest.raises(sqlite3.OperationalError, match="locked"),
            ):
                other_connection.execute("BEGIN IMMEDIATE")
            handle = app.handle(tasks.add.enqueue(1).id)  # the first use of the store, which has no tables yet
            assert handle.cancel() is TaskState.CANCELLED
            app.schedule("nightly", app.ref("clean").message(), cron="0 3 * * *").pause()
        assert (handle.state(), app.schedule("nightly").info().status) == (TaskState.CANCELLED, "paused")
        assert "taskmq.W001" not in [message.id for message in run_checks(databases=[])]
        connection.settings_dict["OPTIONS"]["transaction_mode"] = "DEFERRED"
        assert "taskmq.W001" in [message.id for message in run_checks(databases=[])]
    connection.close()


@pytest.mark.parametrize("lost", [False, True])
def test_sqlite_commit_renews_the_lease_or_is_rejected(
    tasks: Any, backend: Settings, tmp_path: Path, lost: bool
) -> None:
    """A transaction that outlasts the lease is not run again. One whose task was reclaimed is rolled back."""
    from django.db import connections, transaction

    from taskmq._stores.base import Claim
    from taskmq._worker.execution.executor import Executor

    alias = f"slow{lost}"
    connection = add_database(alias, sqlite(tmp_path))
    connection.cursor().execute("CREATE TABLE payments (n)")
    with backend(database=alias) as app:

        def claim(lease: int) -> Any:
            return app.store.claim(Claim(queues=["default"], limit=1, worker="w", lease=lease)).deliveries

        @app.task
        def pay() -> None:
            if lost:
                time.sleep(1.05)
                assert claim(60_000_000)
            with transaction.atomic(using=alias):
                connections[alias].cursor().execute("INSERT INTO payments VALUES (1)")
                time.sleep(0 if lost else 1.05)
            assert not claim(60_000_000)

        pay.enqueue()
        ended = Executor(app, lambda: pytest.fail("no loop is needed")).run(claim(1_000_000)[0])
    assert ("lost its lease" in str(ended)) if lost else type(ended).__name__ == "Ack"
    assert connection.cursor().execute("SELECT count(*) FROM payments").fetchone() == (0 if lost else 1,)
    connection.close()


def test_safe_and_lazy_strings_are_sent_as_text(tasks: Any, backend: Settings) -> None:
    from django.utils.safestring import mark_safe
    from django.utils.translation import gettext_lazy

    with backend(url="memory://", namespace="strings") as app:
        for text in (mark_safe("Hello"), gettext_lazy("Hello")):
            assert tasks.greet.enqueue(text).args == ["Hello"]
            assert app.ref("any").enqueue({text: [text]}).info().args == [{"Hello": ["Hello"]}]
        with pytest.raises(TypeError, match="cannot be sent as JSON"):
            tasks.greet.enqueue(object())


def test_enqueue_and_get_result_return_equal_results(tasks: Any, backend: Settings) -> None:
    with backend(namespace="equal"):
        result = tasks.add.enqueue(1, other=2)
        assert tasks.add.get_result(result.id) == result


def test_schedules_use_the_project_zone_and_priority(
    tasks: Any, backend: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    """A schedule that an earlier release stored in UTC keeps its times, with a warning."""
    from django.test import override_settings

    from taskmq._jobs.schedules.scheduler import declare

    with override_settings(TIME_ZONE="Asia/Tokyo"), backend(url="memory://", namespace="zones") as app:
        for name in ("new", "old"):
            app.cron("30 8 * * *")(app.task(name=name)(lambda: None))
        earlier = App("memory://")
        earlier.cron("30 8 * * *")(earlier.task(name="old")(lambda: None))
        declare(app.store, {"old": earlier.declared["old"]()})
        definitions = {name: define() for name, define in app.declared.items()}
        assert {name: definition.zone for name, definition in definitions.items()} == {
            "new": "Asia/Tokyo",
            "old": "UTC",
        }
        assert definitions["new"].task.priority == app.handlers["new"].priority == 4
        assert "schedule old is stored in UTC" in caplog.text
        created = app.schedule("made", app.ref("new").message(), cron="30 8 * * *")
        assert created.info().version.definition.zone == "Asia/Tokyo"


def test_keys_from_before_the_default_priority_still_match(tasks: Any, backend: Settings) -> None:
    with backend(url="memory://", namespace="keys") as app:
        keyed = app.task(name="keyed", key="k")(lambda: None)
        assert keyed.using(priority=0).enqueue().id == keyed.enqueue().id
        step = app.task(name="step")(lambda value: None)
        old_step = step.using(priority=0).step
        workflow = app.start(old_step(old_step(1)), key="flow")
        assert app.start(step.step(step.step(1)), key="flow").id == workflow.id
        with pytest.raises(IdempotencyConflict):
            app.start(step.using(priority=5).step(step.step(1)), key="flow")


def test_worker_runs_tasks_that_were_declared_for_another_backend(tasks: Any) -> None:
    """Without QUEUES, the queues that decorators name are valid and served, and others are rejected."""
    from django.tasks import task_backends
    from django.tasks.exceptions import InvalidTask
    from django.test import override_settings

    bulk = {"BACKEND": "taskmq.django.TaskmqBackend", "OPTIONS": {"url": "memory://"}}
    with override_settings(TASKS={"default": bulk, "bulk": bulk}), task_backends["bulk"].app as app:
        assert tasks.greet.queue_name == "mail"
        assert "tests.unit.django.django_tasks.greet" in app.handlers
        result = tasks.greet.using(backend="bulk").enqueue("Ada")
        work_off(app)
        result.refresh()
        assert result.return_value == "Ada"
        with pytest.raises(InvalidTask, match="QUEUES"):
            tasks.greet.using(queue_name="typo")


@GROUP
@pytest.mark.parametrize("state", [False, True])
def test_context_and_signals_on_rabbitmq(tasks: Any, backend: Settings, tmp_path: Path, state: bool) -> None:
    from django.tasks.signals import task_finished

    from tests.support.signals import Record

    finished = Record[Any]()

    def note(task_result: Any, **_: Any) -> None:
        finished.add(task_result.return_value)

    task_finished.connect(note)
    url = rabbitmq_server().url(**{"state": f"sqlite:///{tmp_path}/state.db"} if state else {})
    with backend(url=url, namespace=f"django{uuid.uuid4().hex[:8]}") as app, app.worker(queues=["default"]):
        assert not tasks.own_id.get_backend().supports_get_result
        assert [tasks.own_id.enqueue().id] == finished.wait()
    task_finished.disconnect(note)


@pytest.mark.parametrize(
    ("engine", "options", "expected"),
    [
        ("postgresql", {"assume_role": "shop owner"}, r"options=-c role=shop\ owner"),
        ("mysql", {"ssl_mode": "VERIFY_CA", "ssl": {"ca": "ca.pem"}}, "ssl_ca=ca.pem&ssl_mode=VERIFY_CA"),
        ("mysql", {"connect_timeout": 3, "charset": "utf8mb4"}, "?connect_timeout=3"),
        ("mysql", {"ssl_mode": "VERIFY_IDENTITY"}, "ssl_mode=VERIFY_IDENTITY"),
        ("mysql", {"ssl": {"capath": "/certs"}}, "cannot apply the ssl option 'capath'"),
        ("mysql", {"auth_plugin": "other"}, "cannot apply the option 'auth_plugin'"),
    ],
)
def test_database_options_are_passed_on_or_rejected(
    site: Any, engine: str, options: dict[str, Any], expected: str
) -> None:
    from django.core.exceptions import ImproperlyConfigured

    from taskmq.django.database import store_url

    need_mysqldb()
    alias = uuid.uuid4().hex
    add_database(alias, {"ENGINE": f"django.db.backends.{engine}", "NAME": "shop", "OPTIONS": options})
    try:
        url_or_error = unquote_plus(store_url(alias))
    except ImproperlyConfigured as error:
        url_or_error = str(error)
    assert expected in url_or_error


def test_eager_task_runs_after_the_commit_and_keeps_the_connection(site: Any, tasks: Any, backend: Settings) -> None:
    from django.db import connection, transaction

    with backend(eager=True) as app:
        with transaction.atomic():
            result, opened = tasks.add.enqueue(1, other=2), connection.connection
            assert app.handlers[tasks.add.module_path].apply(3) == 4
            assert not site.User.objects.filter(username="unknown").exists()
            assert app.get(result.id).state is TaskState.QUEUED
        result.refresh()
        assert (result.return_value, connection.connection) == (3, opened)


def test_model_instance_as_argument_gets_advice(site: Any, backend: Settings) -> None:
    with (
        backend(url="memory://", namespace="models") as app,
        pytest.raises(TaskMQError, match="User is a database model"),
    ):
        app.ref("h").enqueue(site.User(username="ada"))


def test_values_become_json_as_with_djangos_own_backend(backend, tasks):
    from django.http import QueryDict

    with backend(url="memory://", namespace="values") as app:
        results = [
            tasks.echo.enqueue([QueryDict("email=a@example.com"), b"text", range(2)]),
            tasks.render_page.enqueue(),
            tasks.reverse_bytes.enqueue(b"abc"),
        ]
        work_off(app)
        for result in results:
            result.refresh()
    expected = [[{"email": "a@example.com"}, "text", [0, 1]], {"content": "<p>hello</p>"}, "cba"]
    assert [result.return_value for result in results] == expected


def test_each_new_connection_asks_django_for_the_password(site, monkeypatch):
    from django.db.utils import ConnectionHandler

    from taskmq._stores.sql.postgresql.settings import Settings as PostgresSettings
    from taskmq.django import database

    settings = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "USER": "shop", "PASSWORD": "token-1"}
    monkeypatch.setattr(database, "connections", ConnectionHandler({"default": {}, "main-db": settings}))
    url = database.store_url("main-db")
    settings |= {"USER": "rotated", "PASSWORD": "token-2"}
    assert "token-1" not in url
    assert PostgresSettings(url).password() == {"user": "rotated", "password": "token-2"}


def test_django_task_takes_options_for_one_call_and_is_a_workflow_step(backend: Settings, tasks: Any) -> None:
    from taskmq.django import as_handler, get_app

    with backend(url="memory://") as app, Sandbox(app) as sandbox:
        add = as_handler(tasks.add)
        single = add.using(partition="customer-7").enqueue(1)
        workflow = get_app().start(add.step(add.step(1), 10))
        assert single.info().partition == "customer-7"
        sandbox.run()
        assert (tasks.add.get_result(single.id).return_value, workflow.result()) == (2, 12)
        with pytest.raises(TaskMQError, match="is not a Django task"):
            as_handler(print)
