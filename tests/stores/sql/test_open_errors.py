"""A database that cannot be opened or used gives one clear error, with a remedy and without the password."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from msgspec.structs import replace

from taskmq import App, TaskState
from taskmq._model.queue import Partition
from taskmq._stores.base import Enqueue
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.postgresql.errors import connection_error
from taskmq.errors import ConfigError, TransportError, TransportUnavailable
from tests.stores.sql.helpers import enqueue, message, work_off, work_off_by_all
from tests.stores.sql.server_faults import FaultableServer, Mariadb, Postgres, private_server, shared_server


@pytest.fixture(params=["postgresql", "mariadb"])
def side(request: pytest.FixtureRequest) -> FaultableServer:
    return shared_server(request.param)


def test_wrong_password_is_reported(side: FaultableServer) -> None:
    location, user = side.new_location(), side.create_password_user()
    with pytest.raises(ConfigError, match="check user, password") as caught:
        open_store(side.url(location, user=f"{user}:wr0ng"))
    assert "wr0ng" not in str(caught.value)


def test_missing_database_is_reported(side: FaultableServer) -> None:
    with pytest.raises(ConfigError, match=r"nowhere.*create.*then taskmq migrate up"):
        open_store(side.url("nowhere", database="nowhere"))


def test_missing_user_is_reported(side: FaultableServer) -> None:
    with pytest.raises(ConfigError, match="nobody_here"):
        open_store(side.url(side.new_location(), user="nobody_here"))


@pytest.mark.parametrize("url", ["postgresql://me@/db?host={0}", "mysql://me@host/db?unix_socket={0}/my.sock"])
def test_unreachable_server_is_reported(url: str, tmp_path: Path) -> None:
    with pytest.raises(TransportUnavailable, match="no connection"):
        open_store(url.format(tmp_path))


@pytest.mark.parametrize("option", ["pool=0", "pool=many", "timeout=-1", "no_such_option=1"])
@pytest.mark.parametrize("scheme", ["postgresql", "mysql", "mariadb"])
def test_invalid_option_is_reported(scheme: str, option: str) -> None:
    with pytest.raises(ConfigError):
        open_store(f"{scheme}://me@localhost/db?{option}")


@pytest.mark.parametrize(
    ("url", "option"), [("mariadb://me@localhost/db", "ssl_ca"), ("rediss://localhost", "ssl_ca_certs")]
)
def test_missing_file_in_url_option_is_reported(url: str, option: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"{option}=.*there is no such file"):
        open_store(f"{url}?{option}={tmp_path}/ca.pem")


@pytest.mark.parametrize(
    "error_text",
    [
        'root certificate file "/ca.pem" does not exist',
        "server does not support SSL, but SSL was required",
        "SSL error: certificate verify failed",
        'server certificate for "db" does not match host name "10.0.0.1"',
    ],
)
def test_certificate_error_is_not_an_outage(error_text: str) -> None:
    """A wrong certificate or CA fails immediately instead of being retried."""
    error = connection_error(
        psycopg.OperationalError(f'connection to server at "db", port 5432 failed: {error_text}'), "here"
    )
    assert isinstance(error, ConfigError)


@pytest.mark.parametrize("mark", "/?#")
@pytest.mark.parametrize("scheme", ["redis", "postgresql", "mysql"])
def test_password_with_url_delimiter_is_reported_and_hidden(scheme: str, mark: str) -> None:
    with pytest.raises(ConfigError, match="%2F, %3F or %23") as caught:
        open_store(f"{scheme}://me:hunter2{mark}hunter2@localhost/0")
    assert "hunter2" not in str(caught.value)


def test_invalid_url_is_reported() -> None:
    with pytest.raises(ConfigError, match="on or off"):
        open_store("postgresql://me@localhost/db?prepared=perhaps")
    for odd in ("postgresql://me@localhost:99999/db", "postgresql://me@localhost/db?connect_timeout=soon"):
        with pytest.raises(ConfigError, match=r"99999|soon"):
            open_store(odd)
    with pytest.raises(ConfigError, match="names no database"):
        open_store("mysql://me@host")


def test_missing_schema_is_reported(side: FaultableServer) -> None:
    with pytest.raises(ConfigError, match="run taskmq migrate up"):
        open_store(side.url(side.location_without_tables()))


@pytest.mark.parametrize(("version", "expected_error"), [(1, "older: run taskmq migrate up"), (99, "newer taskmq")])
def test_schema_version_mismatch_is_reported(side: FaultableServer, version: int, expected_error: str) -> None:
    location = side.new_location()
    ((right,),) = side.execute("SELECT version FROM taskmq_schema", location)
    side.execute(f"UPDATE taskmq_schema SET version={version}", location)
    try:
        with pytest.raises(ConfigError, match=expected_error):
            open_store(side.url(location))
        with pytest.raises(ConfigError, match="newer taskmq" if version == 99 else "cannot migrate from schema 1"):
            open_schema(side.url(location)).up()
    finally:
        side.execute(f"UPDATE taskmq_schema SET version={right}", location)


def test_missing_privileges_are_reported(side: FaultableServer) -> None:
    location = side.new_location()
    store = open_store(side.url(location, user=side.create_reader(location)))
    with pytest.raises(TransportError, match=r"(INSERT|UPDATE|permission denied).*taskmq_") as caught:
        enqueue(store)
    if isinstance(side, Postgres):
        assert "taskmq doctor" in str(caught.value)
        tables, sequences = (finding for finding in store.checkup() if finding.check == "rights")
        assert "GRANT DELETE, INSERT, UPDATE ON ALL TABLES" in tables.fix
        assert "GRANT USAGE ON ALL SEQUENCES" in sequences.fix
    store.close()


def test_inaccessible_postgresql_schema_is_reported() -> None:
    side = shared_server("postgresql")
    side.execute("CREATE USER outsider")
    url = side.url(side.new_location(), user="outsider")
    with pytest.raises(ConfigError, match="GRANT USAGE ON SCHEMA"):
        open_store(url)
    with pytest.raises(ConfigError, match="CREATE SCHEMA, or GRANT"):
        open_schema(url).up()


def test_documented_privileges_are_sufficient(side: FaultableServer) -> None:
    location = side.new_location()
    store = open_store(side.url(location, user=side.create_writer(location)))
    store.enqueue(Enqueue(messages=[message(key="k"), message("q", "!p")]))
    assert len(work_off(store)) == 2
    assert [finding for finding in store.checkup() if finding.check == "rights"] == []
    store.close()


@contextmanager
def _replica(side: FaultableServer, location: str) -> Iterator[str]:
    """The server takes no writes; the URL of its store."""
    if isinstance(side, Mariadb):
        user = side.create_writer(location)
        side.execute("SET GLOBAL read_only=1")
        yield side.url(location, user=user)
        side.execute("SET GLOBAL read_only=0")
    else:
        assert isinstance(side, Postgres)
        side.halt()
        signal = Path(side.server.folder, "data", "standby.signal")
        signal.touch()
        side.start()
        yield side.url(location)
        signal.unlink()
        side.restart(crash=False)


@pytest.mark.parametrize("name", ["postgresql", "mariadb"])
def test_read_only_replica_is_reported(name: str) -> None:
    side = private_server(name)
    with _replica(side, side.new_location()) as url:
        store = open_store(url)
        assert "replica" in [finding.check for finding in store.checkup()]
        assert store.stats() == []
        with pytest.raises(TransportError, match="replica"):
            enqueue(store)
        store.close()


def test_enqueue_waits_while_mariadb_is_briefly_read_only() -> None:
    side = private_server("mariadb")
    location = side.new_location()
    with App(side.url(location, user=side.create_writer(location))) as app:
        for _ in range(2):  # the first call creates the queue
            app.ref("report").enqueue()
        side.execute("SET GLOBAL read_only=1")
        switchover = threading.Timer(1, side.execute, ["SET GLOBAL read_only=0"])
        switchover.start()
        try:
            assert app.ref("report").enqueue().state() is TaskState.QUEUED
        finally:
            switchover.join()


@contextmanager
def _forced(side: FaultableServer, location: str, level: str) -> Iterator[str]:
    """Change the server's default isolation level, and return a store URL."""
    if isinstance(side, Mariadb):
        side.execute(f"SET GLOBAL TRANSACTION ISOLATION LEVEL {level}")
        yield side.url(location)
        side.execute("SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    else:
        user = side.create_writer(location)
        side.execute(f"ALTER ROLE {user} SET default_transaction_isolation='{level.lower()}'")
        yield side.url(location, user=user)


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_a_forced_isolation_level_changes_nothing(side: FaultableServer, level: str) -> None:
    """READ COMMITTED is set by ourselves: two workers get each task once, and wait for nothing again and again."""
    location = side.new_location()
    with _forced(side, location, level) as url:
        stores = [open_store(url) for _ in range(2)]
        enqueue(stores[0], 100)
        done = work_off_by_all(stores)
        assert len(done) == len(set(done)) == 100
        for store in stores:
            store.close()


def test_names_are_compared_as_bytes(side: FaultableServer) -> None:
    """A, a and a with a blank are three keys, three queues and three partitions, whatever the server's collation is."""
    store = open_store(side.url(side.new_location()))
    key_texts = ["A", "a", "a ", "ä", "a\u0308", "\\", "'\"%s`"]
    receipts = store.enqueue(Enqueue(messages=[message(key=word) for word in key_texts]))
    assert [receipt.duplicate for receipt in receipts] == [False] * len(key_texts)
    repeated = store.enqueue(Enqueue(messages=[message(key=word) for word in key_texts]))
    assert [receipt.id for receipt in repeated] == [receipt.id for receipt in receipts]
    partitioned = [replace(message("parts"), partition=Partition(word)) for word in key_texts]
    store.enqueue(Enqueue(messages=partitioned))
    assert [info.code for info in store.partitions("parts")] == sorted(key_texts, key=str.encode)
    enqueue(store, queue="Q")
    assert sorted(stats.name for stats in store.stats()) == ["Q", "parts", "q"]
    store.close()
