"""MariaDB-specific errors. The rest are in test_open_errors.py and test_outages.py."""

import socket
import threading
import uuid
from collections.abc import Iterator
from contextlib import closing
from urllib.parse import quote

import pymysql
import pytest

from taskmq import App, Config
from taskmq._stores.base import Enqueue
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.mysql import migrate
from taskmq._stores.sql.mysql.connection import connect
from taskmq._stores.sql.mysql.migrate import lock_name
from taskmq._stores.sql.mysql.settings import Settings
from taskmq.errors import ConfigError, TransportUnavailable
from tests.stores.sql.helpers import claim, enqueue, message, work_off
from tests.support.mariadb_server import MariadbServer, mariadb_server

ODD = (
    "ANSI_QUOTES,PIPES_AS_CONCAT,IGNORE_SPACE,NO_BACKSLASH_ESCAPES,EMPTY_STRING_IS_NULL,PAD_CHAR_TO_FULL_LENGTH,"
    "NO_UNSIGNED_SUBTRACTION,HIGH_NOT_PRECEDENCE,REAL_AS_FLOAT,NO_AUTO_VALUE_ON_ZERO,TIME_ROUND_FRACTIONAL"
)
WORDS = ["back\\slash", "quo'te", 'dou"ble', "per%cent", "pi||pe", "\\'; --"]


@pytest.fixture
def server() -> MariadbServer:
    return mariadb_server()


@pytest.fixture(params=[ODD, "ORACLE", ""], ids=["odd", "oracle", "none"])
def odd(request: pytest.FixtureRequest, server: MariadbServer) -> Iterator[str]:
    """Return a database on a server whose default sql_mode is the given one."""
    database = server.place(uuid.uuid4().hex)
    ((before,),) = server.execute("SELECT @@GLOBAL.sql_mode")
    server.execute(f"SET GLOBAL sql_mode='{request.param}'")
    yield database
    server.execute(f"SET GLOBAL sql_mode='{before}'")


def test_an_odd_sql_mode_changes_nothing(server: MariadbServer, odd: str) -> None:
    store = open_store(server.url(odd))
    store.enqueue(Enqueue(messages=[message(partition=word, key=word) for word in WORDS]))
    assert [info.code for info in store.partitions("q")] == sorted(WORDS, key=str.encode)
    assert {delivery.partition for delivery in claim(store, 10)} == set(WORDS)
    enqueue(store, 3)
    assert len(work_off(store)) == 3
    store.close()


def test_caller_sql_mode_is_overridden_and_restored(server: MariadbServer, odd: str) -> None:
    parameters = {"unix_socket": server.socket, "user": "root", "database": odd, "charset": "utf8mb4"}
    with closing(App(Config(url=server.url(odd)))) as app, closing(pymysql.connect(**parameters)) as connection:
        send = app.ref("h", queue="q")
        for word in WORDS:
            send.using(connection=connection, partition=word, key=word).enqueue()
        with connection.cursor() as cursor:
            cursor.execute("SELECT @@SESSION.sql_mode = @@GLOBAL.sql_mode")
            assert cursor.fetchone() == (1,)
        connection.commit()
        assert {delivery.partition for delivery in claim(app.store, 10)} == set(WORDS)


def test_a_database_may_have_the_longest_name(server: MariadbServer) -> None:
    """The lock of its migration has a name that MySQL takes, too: at most 64 characters."""
    name = "d" * 64
    server.execute(f"CREATE DATABASE {name}")
    open_schema(server.url(name)).up()
    server.execute(f"DROP DATABASE {name}")
    assert len(lock_name(name)) <= 64


def test_migration_does_not_start_while_another_one_runs(
    server: MariadbServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrate, "OTHER_MIGRATION_TIMEOUT", 0)
    database = f"d{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {database}")
    with closing(connect(Settings(server.url(database)))) as other_migration:
        other_migration.cursor().execute(f"SELECT GET_LOCK('{lock_name(database)}', 0)")
        with pytest.raises(TransportUnavailable, match="another migration"):
            open_schema(server.url(database)).up()


def test_a_password_may_have_any_letters(server: MariadbServer) -> None:
    database = server.place(uuid.uuid4().hex)
    server.execute("CREATE USER polyglot IDENTIFIED BY 'zażółć-пароль'")
    server.execute("GRANT ALL ON *.* TO polyglot")
    with closing(open_store(server.url(database, user=f"polyglot:{quote('zażółć-пароль')}"))) as store:
        enqueue(store)
    server.execute("DROP USER polyglot")


def test_auto_increment_step_is_respected(server: MariadbServer) -> None:
    """Where each of three servers takes every third number, no task gets another one, and none stays behind."""
    database = server.place(uuid.uuid4().hex)
    server.execute("SET GLOBAL auto_increment_increment=3")
    try:
        with closing(open_store(server.url(database))) as store:
            enqueue(store, 5)
            enqueue(store)
            enqueue(store, 5)
    finally:
        server.execute("SET GLOBAL auto_increment_increment=1")
    assert server.execute("SELECT seq % 3, count(DISTINCT seq) FROM taskmq_tasks GROUP BY 1", database) == [(1, 11)]
    assert server.execute("SELECT count(*) FROM taskmq_seqs", database) == [(0,)]


def test_missing_password_encryption_package_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """MySQL 8 asks for that where there is no TLS; the error names what to install."""
    monkeypatch.setattr("pymysql._auth._have_cryptography", False)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=_greet_as_mysql_8, args=(listener,))
        thread.start()
        with pytest.raises(ConfigError, match=r"pip install \'PyMySQL\[rsa\]"):
            open_store(f"mysql://u:secret@127.0.0.1:{listener.getsockname()[1]}/db")
        thread.join()


def _greet_as_mysql_8(listener: socket.socket) -> None:
    """Say what MySQL 8 says to a first login without TLS, until the password must be encrypted."""

    def packet(number: int, data: bytes) -> bytes:
        return len(data).to_bytes(3, "little") + bytes([number]) + data

    able = 0xDFFFFFFF & ~0x800  # everything but TLS
    low, high = (able & 0xFFFF).to_bytes(2, "little"), (able >> 16).to_bytes(2, "little")
    greeting = b"\x0a8.0.40\0" + bytes(4) + b"8 octets\0" + low + b"\xff\x02\0" + high + b"\x15" + bytes(10)
    connection, _ = listener.accept()
    with connection:
        connection.sendall(packet(0, greeting + b"and 12 more.\0caching_sha2_password\0"))
        connection.recv(65536)
        connection.sendall(packet(2, b"\x01\x04"))
        connection.recv(65536)
        connection.sendall(packet(4, b"\x01a public key"))
        connection.recv(65536)


def test_the_server_that_was_tested_is_10_11(server: MariadbServer) -> None:
    ((version,),) = server.execute("SELECT version()")
    assert version.startswith("10.11.") or tuple(map(int, version.split(".")[:2])) > (10, 11)
