"""The database behind memory://, the sandbox and eager mode: isolation, forks, imports and old libraries."""

import multiprocessing
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from taskmq import App, ConfigError, InvalidArgument, TaskState, TransportError
from taskmq._stores.base import Wait
from taskmq._stores.sql.sqlite import forks, memory_engine
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq.testing import Sandbox
from tests.stores.factories import URLS

TIMEOUT = 30.0


def double(number: int) -> int:
    return 2 * number


@pytest.fixture
def app() -> Iterator[App]:
    with App("memory://") as app:
        yield app


@pytest.fixture(autouse=True)
def no_spare_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_engine, "_spare_connections", [])


def connection_of(store) -> sqlite3.Connection:
    return store._engine._connection


def run_in_fork(check: Callable[[], None]) -> None:
    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    child.join(TIMEOUT)
    child.kill()
    assert child.exitcode == 0


def test_reused_connection_equals_a_new_database(app: App) -> None:
    task = app.task(name="double")(double)
    with Sandbox(app) as tasks:
        connection = connection_of(app.store)
        task.using(key="k", partition="acme").enqueue(1)
        task.using(run_after="1h").enqueue(2)
        app.schedule("hourly", task.message(3), every="1h")
        app.start(task.step(4))
        tasks.run("30m")
    with closing(MemoryStore()) as reused, closing(MemoryStore()) as new:
        assert connection_of(reused) is connection is not connection_of(new)
        assert list(connection.iterdump()) == list(connection_of(new).iterdump())


def test_closed_store_cannot_reach_the_next_user_of_its_connection() -> None:
    closed = MemoryStore()
    closed.close()
    with closing(MemoryStore()) as store:
        assert connection_of(store) is connection_of(closed)
        store.pause_queue("q", True)
        closed.close()
        for call in (closed.queue_names, closed.flush, lambda: closed.wait(Wait(queues=["q"], timeout=0))):
            with pytest.raises(TransportError, match="closed"):
                call()
        assert store.queue_names() == ["q"]


def test_large_database_releases_its_memory(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_engine, "MAX_SPARE_PAGES", 1)
    connection = connection_of(app.store)
    app.close()
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("SELECT 1")


def test_interrupted_write_stores_nothing() -> None:
    def interrupt(session) -> None:
        session.lock_queues(["q"])
        raise KeyboardInterrupt

    with closing(MemoryStore()) as store:
        with pytest.raises(KeyboardInterrupt):
            store._engine.write(interrupt)
        store.pause_queue("other", True)
        assert store.queue_names() == ["other"]


def test_forked_child_continues_with_its_own_copy_of_a_sandbox(app: App) -> None:
    task = app.task(name="double")(double)
    with Sandbox(app) as tasks:
        handle = task.enqueue(1)

        def check() -> None:
            task.enqueue(2)
            assert (tasks.run(), handle.result()) == (2, 2)

        run_in_fork(check)
        assert handle.state() is TaskState.QUEUED
        assert tasks.run() == 1


def test_eager_mode_and_apply_work_on_both_sides_of_a_fork() -> None:
    with App("memory://", eager=True) as app:
        task = app.task(name="double")(double)
        earlier = task.enqueue(1)

        def check() -> None:
            assert (earlier.result(), task.enqueue(2).result(), task.apply(3)) == (2, 4, 6)

        check()  # leaves a spare connection, which the child inherits
        run_in_fork(check)
        check()


def test_fork_waits_for_the_transaction_of_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun, is_forking = threading.Event(), threading.Event()
    close_gate = forks.ForkGate.close

    def announce_fork(gate: forks.ForkGate) -> None:
        if gate is store._engine._gate:
            is_forking.set()
        close_gate(gate)

    def create_queues(session) -> None:
        session.lock_queues(["first"])
        has_begun.set()
        is_forking.wait(TIMEOUT)
        session.lock_queues(["second"])

    def check() -> None:
        store.pause_queue("third", True)
        assert store.queue_names() == ["first", "second", "third"]

    monkeypatch.setattr(forks.ForkGate, "close", announce_fork)
    with closing(MemoryStore()) as store:
        writer = threading.Thread(target=store._engine.write, args=(create_queues,))
        writer.start()
        assert has_begun.wait(TIMEOUT)
        run_in_fork(check)
        writer.join(TIMEOUT)
        assert store.queue_names() == ["first", "second"]


def test_memory_rejects_a_connection(app: App) -> None:
    task = app.task(name="double")(double)
    with closing(sqlite3.connect(":memory:")) as connection:
        for call in (
            lambda: task.using(connection=connection).enqueue(1),
            lambda: task.using(connection=connection, key="k", replace=True).enqueue(1),
            lambda: task.cancel_key("k", connection=connection),
            lambda: app.start(task.step(1), connection=connection),
            lambda: app.schedule("hourly", task.message(1), every="1h", connection=connection),
        ):
            with pytest.raises(InvalidArgument, match=r"connection= requires a SQL store .*; memory cannot join"):
                call()
    assert app.store.queue_names() == []


def test_sandbox_lists_replacements_steps_and_ticks(app: App) -> None:
    task = app.task(name="double")(double)
    with Sandbox(app) as tasks:
        task.using(key="k", replace=True).enqueue(1)
        app.start(task.step(2))
        app.schedule("hourly", task.message(3), every="1h")
        tasks.run("1h")
        assert [enqueued.arguments["number"] for enqueued in tasks.enqueued(task)] == [1, 2, 3]


def test_sandbox_runs_more_due_tasks_than_one_claim_promotes(app: App) -> None:
    task = app.task(name="double")(double)
    with Sandbox(app) as tasks:
        for number in range(2 * memory_engine.BATCH + 1):
            task.using(run_after="1h", partition=f"customer-{number % 2}").enqueue(number)
        assert tasks.run("1h") == 2 * memory_engine.BATCH + 1


def test_eager_mode_ignores_the_delay_and_the_connection_of_a_key() -> None:
    with App("memory://", eager=True) as app, closing(sqlite3.connect(":memory:")) as connection:
        task = app.task(name="double")(double)
        handle = task.using(key="k", replace=True, run_after="1h", connection=connection).enqueue(1)
        assert handle.state() is TaskState.SUCCEEDED
        task.cancel_key("k", connection=connection)
        assert handle.result() == 2


def test_old_sqlite_is_rejected_with_the_next_step(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.34.1")
    task = app.task(name="double")(double)
    for call in (lambda: task.enqueue(1), lambda: task.apply(1), lambda: Sandbox(app)):
        with pytest.raises(ConfigError, match=r"SQLite 3\.34\.1 is too old.* 3\.37 or newer\. Upgrade"):
            call()


def test_redis_producer_and_worker_import_no_sql_store(tmp_path) -> None:
    code = f"""
import sys, taskmq
app = taskmq.App({URLS["redis"](tmp_path)!r})
handle = app.task(name="nothing")(lambda: None).enqueue()
with app.worker():
    handle.result(timeout={TIMEOUT})
print([name for name in ("sqlite3", "taskmq._stores.sql") if name in sys.modules])
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "[]"
