"""Checkpoints and messages with ``connection=``, on every SQL store."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from taskmq import App, MessageConflict, Retry, TaskFailed, TaskState, current
from taskmq._jobs.long_tasks import journal
from taskmq._server.database.engine import Database
from taskmq._stores.base import Claim
from taskmq._stores.registry import open_schema
from taskmq._utils.clock import SECOND
from taskmq._worker.execution.executor import Executor
from tests.support.signals import TIMEOUT
from tests.support.waiting import until
from tests.unit.server.databases import KINDS, database


@pytest.fixture(params=KINDS)
def url(request, tmp_path):
    return database(request.param, tmp_path)


@pytest.fixture
def app(url):
    open_schema(url).up()
    with App(url) as app:
        yield app


@pytest.fixture
def begin(url):
    with closing(Database(url)) as shop:
        with shop.write() as connection:
            connection.execute(text("CREATE TABLE credits (cents INTEGER)"))
        yield shop.write


def book(connection, cents):
    connection.execute(text("INSERT INTO credits VALUES (:cents)"), {"cents": cents})


def test_checkpoint_counts_only_if_its_transaction_commits(app, begin):
    @app.task(retry=Retry(max_attempts=3, base=0.001))
    def credit():
        task = current()
        with begin() as connection:
            task.using(connection=connection).checkpoint("book", book, connection, task.epoch)
            if task.epoch == 1:
                raise OSError("before the commit")
        task.sleep("pause", 0.01)

    @app.task
    def waits_inside():
        with begin() as connection:
            current().using(connection=connection).checkpoint("book", book, connection, 99)
            current().receive("approval")

    with app.worker():
        credit.enqueue().result(TIMEOUT)
        with pytest.raises(TaskFailed, match="would roll that checkpoint back"):
            waits_inside.enqueue().result(TIMEOUT)
    with begin() as connection:
        assert connection.execute(text("SELECT cents FROM credits")).scalars().all() == [2]


def test_message_wakes_the_task_only_if_its_transaction_commits(app, begin):
    @app.task
    def order():
        return [current().receive("approval"), *(current().receive(name, topic="notes") for name in "ab")]

    handle = order.enqueue()
    with app.worker():
        until(lambda: handle.status().waiting_for)
        for value in ("rolled back", "committed"):
            with suppress(OSError), begin() as connection:
                handle.send("approval", value, connection=connection)
                with pytest.raises(MessageConflict):
                    handle.send("approval", "another", connection=connection)
                for number in (1, 2):
                    handle.post("notes", f"{value} {number}", connection=connection)
                if value == "rolled back":
                    raise OSError
        assert handle.result(TIMEOUT) == ["committed", "committed 1", "committed 2"]


def test_coroutine_stores_a_checkpoint_through_an_async_connection(tmp_path):
    calls = []
    with App(f"sqlite:///{tmp_path}/q.db") as app:

        @app.task(retry=Retry(max_attempts=3, base=0.001))
        async def credit():
            engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/q.db")
            try:
                async with engine.begin() as connection:
                    await current().using(connection=connection).acheckpoint("book", calls.append, current().epoch)
                    if current().epoch == 1:
                        raise OSError("before the commit")
            finally:
                await engine.dispose()
            await asyncio.gather(current().asleep("pause", 0.1))

        with app.worker():
            credit.enqueue().result(TIMEOUT)
    assert calls == [1, 2]


def ask_in_checkpoint(task, connection):
    task.using(connection=connection).checkpoint("ask", task.add_cost, 7000)


def ask_before_a_cursor(task, connection):
    task.add_cost(7000)
    task.advance("rows", task.cursor("rows", default=0) + 1)
    task.using(connection=connection).checkpoint("save", str)


def ask_and_complete(task, connection):
    task.add_cost(7000)
    task.complete(connection)


@pytest.mark.parametrize("ask", [ask_in_checkpoint, ask_before_a_cursor, ask_and_complete])
@pytest.mark.parametrize("ending", ["crash", "rollback", "return"])
def test_cost_of_a_call_in_a_transaction_is_charged_once(app, begin, monkeypatch, ask, ending):
    monkeypatch.setattr(journal, "FLUSH_INTERVAL", 3600)  # the crash precedes the write in the background
    app.queue("default").configure(partition_budget="50000/month")
    has_committed, may_return = threading.Event(), threading.Event()

    @app.task(partition="acme", retry=Retry(max_attempts=1))
    def book_and_ask():
        with begin() as connection:
            book(connection, 1)
            ask(current(), connection)
            if ending == "rollback":
                raise OSError("before the commit")
        has_committed.set()
        if ending == "crash":
            may_return.wait()

    handle, customer = book_and_ask.enqueue(), app.customer("acme", queue="default")
    if ending == "crash":
        claim = Claim(queues=["default"], limit=1, worker="w", lease=SECOND)
        (delivery,) = app.store.claim(claim).deliveries
        # Nothing renews the lease or stores the outcome, so a later claim reaps the task.
        with ThreadPoolExecutor() as pool:
            pool.submit(Executor(app, asyncio.get_running_loop).run, delivery)
            try:
                assert has_committed.wait(TIMEOUT)
                until(lambda: app.store.claim(claim) and customer.info()[0].spent)
            finally:
                may_return.set()
    else:
        with app.worker():
            until(lambda: handle.state() is (TaskState.FAILED if ending == "rollback" else TaskState.SUCCEEDED))
    assert customer.info()[0].spent == 7000
