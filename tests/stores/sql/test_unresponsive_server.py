"""With an unresponsive server or frozen sessions, other calls recover within the URL's timeouts."""

import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest

from taskmq import App, Config
from taskmq._model.queue import Limit
from taskmq._stores.base import Wait
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.mysql import drivers
from taskmq._stores.sql.networked import timeouts
from taskmq._stores.sql.operations.queue_admin import read_configs
from taskmq._stores.sql.postgresql import pipeline
from taskmq._stores.sql.session import Session
from taskmq.errors import OutcomeUnknown, TransportUnavailable
from taskmq.state import TaskState
from tests.stores.sql.helpers import acknowledge, claim, enqueue, enqueue_all, message, work_off
from tests.stores.sql.server_faults import FaultableServer, Mariadb, private_server, shared_server
from tests.support.mysqldb import need_mysqldb
from tests.support.silent_proxy import SilentProxy
from tests.support.waiting import until


@pytest.fixture(params=["postgresql", "mariadb"])
def side(request: pytest.FixtureRequest) -> FaultableServer:
    return shared_server(request.param)


@pytest.fixture
def schema_name(side: FaultableServer) -> str:
    return side.new_location()


def _connect(side: FaultableServer) -> socket.socket:
    server = socket.socket(socket.AF_UNIX)
    server.connect(side.server.socket if isinstance(side, Mariadb) else f"{side.server.folder}/.s.PGSQL.5432")
    return server


def _proxy(side: FaultableServer) -> SilentProxy:
    return SilentProxy(partial(_connect, side))


@pytest.fixture
def proxy(side: FaultableServer) -> Iterator[SilentProxy]:
    with closing(_proxy(side)) as proxy:
        yield proxy


def _url(side: FaultableServer, schema_name: str, *ports: int, scheme: str = "mariadb", **extra_options: str) -> str:
    parameters = {"read_timeout": "1", **extra_options}
    options = "".join(f"&{name}={value}" for name, value in parameters.items())
    if isinstance(side, Mariadb):
        return f"{scheme}://root@127.0.0.1:{ports[0]}/{schema_name}?{options[1:]}"
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://postgres@{hosts}/postgres?options=-csearch_path%3D{schema_name}{options}"


def test_operations_recover_from_dropped_connections(
    side: FaultableServer, schema_name: str, proxy: SilentProxy
) -> None:
    with closing(open_store(_url(side, schema_name, proxy.port))) as store:
        enqueue(store)
        (delivery,) = claim(store)
        proxy.forget()
        (receipt,) = enqueue(store)
        assert not receipt.duplicate
        proxy.forget()
        assert store.wait(Wait(queues=["q"], timeout=5))
        proxy.forget()
        assert not store.watch(delivery.id, 0.1)
        proxy.forget()
        with suppress(OutcomeUnknown):
            acknowledge(store, [delivery])
        acknowledge(store, [delivery])
        (done,) = store.get([delivery.id])
        assert done is not None
        assert done.state is TaskState.SUCCEEDED
        assert work_off(store) == {receipt.id: 1}


def test_worker_recovers_from_dropped_connections(side: FaultableServer, schema_name: str, proxy: SilentProxy) -> None:
    with (
        closing(App(Config(url=_url(side, schema_name, proxy.port), lease=2))) as app,
        closing(App(Config(url=side.url(schema_name)))) as far,
    ):

        @app.task(queue="q")
        def work(n: int) -> int:
            return n

        with app.worker(queues=["q"]):
            assert far.ref(work.name, queue="q").enqueue(1).result(timeout=10) == 1
            proxy.forget()
            assert far.ref(work.name, queue="q").enqueue(2).result(timeout=20) == 2


def test_a_host_that_is_gone_is_an_outage(side: FaultableServer, schema_name: str, proxy: SilentProxy) -> None:
    with closing(open_store(_url(side, schema_name, proxy.port, connect_timeout="2", timeout="1"))) as store:
        enqueue(store)
        proxy.forget(permanently=True)
        with pytest.raises((TransportUnavailable, OutcomeUnknown)):
            enqueue(store)


def test_recovered_host_is_used_immediately(
    side: FaultableServer, schema_name: str, proxy: SilentProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (timeouts, pipeline, drivers):
        monkeypatch.setattr(module, "PROBE_INTERVAL", 0.02)
    with closing(open_store(_url(side, schema_name, proxy.port, read_timeout="600"))) as store:
        lookout = store._engine._failover_detector  # type: ignore[attr-defined]
        ask, silences = lookout._is_silent, [True]
        monkeypatch.setattr(lookout, "_is_silent", lambda: silences.pop() if silences else ask())
        engine = store._engine  # type: ignore[attr-defined]

        def select_one(connection: object) -> object:
            if silences:
                proxy.forget()
            return engine._rows(connection, "SELECT 1", {})

        assert engine._on_reader(select_one) == [(1,)]


def test_the_second_host_takes_over() -> None:
    """If the first of several PostgreSQL hosts is permanently silent, an enqueue waits for it only once."""
    side = shared_server("postgresql")
    with closing(_proxy(side)) as first, closing(_proxy(side)) as second:
        store = open_store(_url(side, side.new_location(), first.port, second.port, connect_timeout="2"))
        enqueue(store)
        first.forget(permanently=True)
        enqueue(store)
        assert len(second._pairs) == 1
        assert len(work_off(store)) == 2
        store.close()


def test_host_ignoring_new_connections_is_abandoned() -> None:
    side = shared_server("postgresql")
    with closing(_proxy(side)) as first, closing(_proxy(side)) as second:
        url = _url(side, side.new_location(), first.port, second.port, read_timeout="600", listen="off")
        with closing(open_store(url)) as store:
            enqueue(store)
            before = len(first._pairs)
            first.forget(permanently=True)
            enqueue(store)
            assert len(first._pairs) == before + 1  # the question whether it is there
            assert len(work_off(store)) == 2


def test_slow_response_from_live_host_is_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server is probed repeatedly for new connections, and no client switches to another host."""
    monkeypatch.setattr(pipeline, "PROBE_INTERVAL", 0.1)
    side = shared_server("postgresql")
    with closing(_proxy(side)) as first, closing(_proxy(side)) as second:
        url = _url(side, side.new_location(), first.port, second.port, read_timeout="60", listen="off")
        with closing(open_store(url)) as store:
            enqueue(store)
            before = len(first._pairs)
            engine = store._engine  # type: ignore[attr-defined]
            assert engine._on_reader(lambda connection: engine._rows(connection, "SELECT 1 FROM pg_sleep(1)", {})) == [
                (1,)
            ]
            assert len(first._pairs) > before + 1
            assert not second._pairs


@pytest.mark.parametrize("name", ["postgresql", "mariadb"])
def test_failover_behind_fixed_address_is_detected(name: str) -> None:
    """The old primary becomes a replica and keeps its connections. Each operation's first call finds the new one."""
    old, new = private_server(name), shared_server(name)
    for side in (old, new):
        side.execute("CREATE SCHEMA moved")
        open_schema(side.url("moved")).up()
        if isinstance(side, Mariadb):  # root may write into a replica
            side.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON moved.* TO {side.create_password_user()}@localhost")
    primary = [old]
    with closing(SilentProxy(lambda: _connect(primary[0]))) as proxy:
        url = _url(old, "moved", proxy.port).replace("root@", "secret:right@")
        with closing(open_store(url)) as store:
            enqueue(store)
            (delivery,) = claim(store)
            with _as_replica(old):
                primary[0] = new
                assert acknowledge(store, [delivery]) == [False]  # the new one never had it
                enqueue(store)
                assert len(work_off(store)) == 1


def test_writable_host_is_selected() -> None:
    replica, primary = private_server("postgresql"), shared_server("postgresql")
    with (
        _as_replica(replica),
        closing(_proxy(replica)) as first,
        closing(_proxy(primary)) as second,
        closing(open_store(_url(primary, primary.new_location(), first.port, second.port))) as store,
    ):
        enqueue(store)
        assert len(work_off(store)) == 1


@contextmanager
def _as_replica(side: FaultableServer) -> Iterator[None]:
    """It takes no writes, and ends no connection."""
    _take_writes(side, False)
    yield
    _take_writes(side, True)


def _take_writes(side: FaultableServer, yes: bool) -> None:
    if isinstance(side, Mariadb):
        side.execute(f"SET GLOBAL read_only={int(not yes)}")
        return
    value = "off" if yes else "on"
    side.execute(f"ALTER SYSTEM SET default_transaction_read_only={value}")
    side.execute("SELECT pg_reload_conf()")
    until(lambda: side.execute("SHOW default_transaction_read_only") == [(value,)], "the setting did not take effect")


def test_frozen_process_loses_lock(side: FaultableServer, schema_name: str) -> None:
    """Others can enqueue to a queue that a frozen process has locked, and that process continues afterwards."""
    proceed, locked = threading.Event(), threading.Event()

    def stuck(session: Session) -> int:
        rows = session.lock_queues(["q"])
        locked.set()
        assert proceed.wait(20)
        return len(read_configs(session, [row.name for row in rows]))

    with (
        closing(open_store(side.url(schema_name, read_timeout="3"))) as frozen,
        closing(open_store(side.url(schema_name))) as store,
    ):
        enqueue(store)
        engine = frozen._engine  # type: ignore[attr-defined]
        thread = threading.Thread(target=engine.write, args=(stuck,))
        thread.start()
        assert locked.wait(10)
        enqueue_all(store, message("q", "!1", Limit("k", 1), "key"))  # needs the queue's lock
        assert not proceed.is_set()
        proceed.set()
        thread.join(10)
        assert not thread.is_alive()
        assert len(work_off(store)) == 2


def test_mysqlclient_has_the_same_limit() -> None:
    need_mysqldb()
    side = shared_server("mariadb")
    with closing(_proxy(side)) as proxy:
        store = open_store(_url(side, side.new_location(), proxy.port, scheme="mariadb+mysqldb", read_timeout="1"))
        enqueue(store)
        proxy.forget()
        enqueue(store)
        assert len(work_off(store)) == 2
        store.close()
