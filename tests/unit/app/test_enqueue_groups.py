"""Concurrent ``aenqueue`` calls share store calls, but not their errors, contexts or cancellations."""

import asyncio
import threading
import time
import uuid
from contextlib import closing, contextmanager
from contextvars import ContextVar

import psycopg
import pymysql
import pytest

from taskmq import App, Handle, IdempotencyConflict, InvalidArgument, QueueFull, TransportError, TransportUnavailable
from taskmq._stores.connections.reconnect import ServerUnreachable
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server

request = ContextVar("request")


@pytest.fixture(params=["memory", "sqlite"])
def app(request, tmp_path):
    with App("memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/q.db") as app:

        @app.task(name="send")
        def send(n: int) -> None: ...

        yield app


def gather(*calls):
    async def main():
        return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(main())


def test_invalid_and_rejected_calls_fail_alone(app):
    send = app.handlers["send"]
    app.queue("small").configure(max_queued=1)
    small, keyed = send.using(queue="small"), send.using(key="k")
    results = gather(
        *(send.aenqueue(0), send.aenqueue(), keyed.aenqueue(1), keyed.aenqueue(2), keyed.aenqueue(1)),
        *(small.aenqueue(3), small.aenqueue(4), send.aenqueue(5)),
    )
    kinds = [Handle, InvalidArgument, Handle, IdempotencyConflict, Handle, Handle, QueueFull, Handle]
    assert [type(result) for result in results] == kinds
    assert [result.duplicate for result in results if isinstance(result, Handle)] == [False, False, True, False, False]
    assert sorted(task.args[0] for task in app.tasks()) == [0, 1, 3, 5]


def test_hooks_and_carriers_run_in_their_callers_context(app):
    seen, exited = [], []
    app.on("before_enqueue")(lambda message: seen.append(request.get()))

    @contextmanager
    def carrier(messages):
        yield {"request": str(request.get())}
        exited.append(request.get())

    app._carriers = [carrier]

    async def handle_request(n):
        request.set(n)
        return await app.handlers["send"].aenqueue(n)

    handles = gather(*map(handle_request, range(5)))
    assert seen == exited == list(range(5))
    assert [handle.info().headers["request"] for handle in handles] == list("01234")


def test_cancelling_one_caller_does_not_affect_the_others(app):
    entered, proceed = threading.Event(), threading.Event()
    app.on("before_enqueue")(lambda message: (entered.set(), proceed.wait(30)))

    async def main():
        calls = [asyncio.create_task(app.handlers["send"].aenqueue(n)) for n in range(4)]
        await asyncio.to_thread(entered.wait, 30)
        calls[0].cancel()
        await asyncio.wait(calls[:1])
        proceed.set()
        return await asyncio.gather(*calls[1:])

    assert [handle.info().args for handle in asyncio.run(main())] == [[1], [2], [3]]


def test_an_outage_fails_the_group_with_one_store_call(app, monkeypatch):
    calls = []

    def enqueue(store, params):
        calls.append(params)
        raise TransportUnavailable("down")

    monkeypatch.setattr(type(app.store), "enqueue", enqueue)
    results = gather(*map(app.handlers["send"].aenqueue, range(8)))
    assert [type(result) for result in results] == [TransportUnavailable] * 8
    assert len(calls) == 1


def test_calls_on_a_closed_app_fail(app):
    send = app.handlers["send"]
    gather(send.aenqueue(0))
    app.close()
    assert [type(result) for result in gather(send.aenqueue(1), send.aenqueue(2))] == [TransportError] * 2


def test_an_overridden_enqueue_many_sees_every_call():
    class Audited(App):
        def enqueue_many(self, messages, *, connection=None):
            audited.extend(messages)
            return super().enqueue_many(messages, connection=connection)

    audited = []
    with Audited("memory://") as app:
        gather(*map(app.ref("send").aenqueue, range(3)))
    assert len(audited) == 3


@pytest.mark.parametrize("engine", ["postgresql", "mariadb"])
def test_call_that_waits_for_a_locked_key_fails_alone(engine):
    server = postgres_server() if engine == "postgresql" else mariadb_server()
    schema = server.place(uuid.uuid4().hex)
    if engine == "postgresql":
        connection = psycopg.connect(server.url(schema))
    else:
        connection = pymysql.connect(unix_socket=server.socket, user="root", database=schema)
    with App(server.url(schema, read_timeout="6", timeout="3")) as app, closing(connection):
        send = app.ref("send")
        send.using(key="locked", connection=connection).enqueue(0)
        results = gather(send.aenqueue(1), send.using(key="locked").aenqueue(0), send.using(key="free").aenqueue(2))
        connection.rollback()
        assert isinstance(results[1], TransportUnavailable)
        assert sorted(task.args[0] for task in app.tasks()) == [1, 2]


@pytest.mark.simulated
@pytest.mark.parametrize("is_async", [False, True])
def test_no_concurrent_call_waits_twice_for_an_unreachable_server(is_async, tmp_path, monkeypatch):
    def fail(*args, **kwargs):
        raise ServerUnreachable("the server is down")

    async def seconds_until_error(number):
        await asyncio.sleep(number / 10)
        started_at = time.monotonic()
        with pytest.raises(ServerUnreachable):
            await (send.aenqueue() if is_async else asyncio.to_thread(send.enqueue))
        return time.monotonic() - started_at

    with App(f"sqlite:///{tmp_path}/q.db") as app, monkeypatch.context() as patch:
        send = app.ref("send")
        patch.setattr(app.store._engine, "restart", 10)
        patch.setattr(app.store._engine, "write", fail)
        assert 9 < max(gather(*map(seconds_until_error, range(20 if is_async else 4)))) <= 10


def test_callers_of_a_group_form_the_next_group(app, monkeypatch):
    sizes, enqueue = [], app._enqueue_group
    monkeypatch.setattr(app, "_enqueue_group", lambda messages: (sizes.append(len(messages)), enqueue(messages))[1])

    async def produce():
        for number in range(20):
            await app.handlers["send"].aenqueue(number)

    assert gather(*(produce() for _ in range(24))) == [None] * 24
    assert sizes == [24] * 20
