"""The drivers that speak to MySQL and MariaDB, and what differs between them: PyMySQL, and mysqlclient (``MySQLdb``).

``mysql://`` and ``mariadb://`` are PyMySQL, which is everywhere; ``mysql+mysqldb://`` is mysqlclient, where it is
installed. A driver is imported when its URL is opened.
"""

from __future__ import annotations

import io
import math
import socket
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from tempfile import NamedTemporaryFile
from time import monotonic
from typing import Any, NamedTuple, Protocol

from taskmq._utils.extras import how_to_install
from taskmq.errors import ConfigError
from taskmq.transport.reconnect import keep_alive
from taskmq.transport.sql.networked.timeouts import HUSH, Lookout
from taskmq.transport.sql.networked.user_connection import Awaited

Parameters = Sequence[Any] | Mapping[str, Any]


class MysqlCursor(Protocol):
    """A cursor that gives rows as tuples."""

    description: Any
    rowcount: int
    lastrowid: Any

    def mogrify(self, query: str, args: Any = None) -> str:
        """The statement with its parameters in it."""
        ...

    def execute(self, query: str, args: Any = None) -> Any:
        """Run a statement, or several."""
        ...

    def nextset(self) -> Any:
        """Go to the answer of the next statement; true if there is one."""
        ...

    def fetchall(self) -> Sequence[tuple[Any, ...]]:
        """All rows of the answer."""
        ...

    def fetchone(self) -> tuple[Any, ...] | None:
        """The next row."""
        ...

    def __enter__(self) -> MysqlCursor: ...

    def __exit__(self, *args: object) -> None: ...


class MysqlConnection(Protocol):
    """A connection of either driver."""

    open: Any

    def cursor(self) -> MysqlCursor:
        """A cursor of the connection's own kind."""
        ...

    def autocommit(self, on: bool) -> Any:
        """Whether each statement is a transaction."""
        ...

    def get_autocommit(self) -> Any:
        """The same, asked."""
        ...

    def get_server_info(self) -> Any:
        """The server's version."""
        ...

    def rollback(self) -> Any:
        """Undo the transaction."""
        ...

    def close(self) -> Any:
        """End it."""
        ...


class Tls(NamedTuple):
    """How a connection is encrypted. A given ``ca`` means that the server must have a certificate of it.

    ``identity``: the certificate must be the host's, too, and not somebody else's from the same CA.
    """

    ca: str | None
    cert: str | None
    key: str | None
    identity: bool


class Driver(Protocol):
    """One of the two."""

    error: type[Exception]
    """The root of its errors; they carry the server's number and words."""
    connection: type[Any]
    named: str
    """A user's connection, for messages."""
    twin: str
    """The package of an async driver with the same errors, if there is one."""

    def connect(self, parameters: Mapping[str, Any], tls: Tls, answer: float | None) -> MysqlConnection:
        """A connection in autocommit that takes several statements at a time; an answer may take so many seconds."""
        ...

    def allow(self, connection: Any, answer: float) -> None:
        """Another limit for answers, where the driver can change it."""
        ...

    def watch(self, connection: Any, lookout: Lookout) -> None:
        """Ask the lookout while an answer is late, where the driver lets us."""
        ...

    def socket(self, connection: Any) -> int:
        """The number of its socket."""
        ...

    def cursor(self, connection: Any) -> MysqlCursor:
        """A plain cursor, whatever the connection's own are."""
        ...

    def in_transaction(self, connection: Any) -> bool:
        """Whether a transaction is open, as far as the driver knows."""
        ...


class _Answers(io.RawIOBase):
    """What PyMySQL reads from: a socket whose timeout is only a ``HUSH``. An answer may take ``limit`` seconds."""

    def __init__(self, line: socket.socket, limit: float, lookout: Lookout) -> None:
        self._line = line
        self.limit = limit
        self._lookout = lookout

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        began = monotonic()
        while True:
            try:
                return self._line.recv_into(buffer)
            except TimeoutError as error:  # with a number it is the system that has given up
                if error.errno or monotonic() - began >= self.limit or self._lookout.gone(began):
                    raise


class PyMysql:
    """PyMySQL."""

    named = "a pymysql.Connection"
    twin = "aiomysql"

    def __init__(self) -> None:
        try:
            import pymysql
            from pymysql.constants import CLIENT, SERVER_STATUS
            from pymysql.cursors import Cursor
        except ModuleNotFoundError as error:
            raise ConfigError(
                f"mysql:// and mariadb:// need {error.name!r}, which is not installed: {how_to_install('mysql')}"
            ) from error

        class TidyConnection(pymysql.connections.Connection):
            """Closes its socket also when nobody answers on it, which the driver forgets."""

            def connect(self, sock: Any = None) -> None:
                if sock is None and self.unix_socket:
                    sock = socket.socket(socket.AF_UNIX)
                    sock.settimeout(self.connect_timeout)
                    try:
                        sock.connect(self.unix_socket)
                    except OSError as error:
                        sock.close()
                        raise pymysql.OperationalError(2002, error.strerror or str(error)) from error
                    self._secure = True  # as the driver does: a password may be sent over it
                super().connect(sock)
                if not self.unix_socket:
                    line: socket.socket = self._sock  # type: ignore[attr-defined]
                    for option, value in keep_alive().items():
                        line.setsockopt(socket.IPPROTO_TCP, option, value)

            def _create_ssl_ctx(self, sslp: Any) -> Any:
                """Where nothing is verified, all connections share one: to load the system's certificates is slow."""
                return super()._create_ssl_ctx(sslp) if sslp else self._unverified()  # type: ignore[misc]

            @classmethod
            @cache
            def _unverified(cls) -> Any:
                return super()._create_ssl_ctx(cls, {})  # type: ignore[misc]

        self.error: type[Exception] = pymysql.Error
        self.connection: type[Any] = pymysql.connections.Connection
        self._connection: type[Any] = TidyConnection
        self._cursor = Cursor
        self._flag = CLIENT.MULTI_STATEMENTS
        self._open = SERVER_STATUS.SERVER_STATUS_IN_TRANS

    def connect(self, parameters: Mapping[str, Any], tls: Tls, answer: float | None) -> MysqlConnection:
        """A connection."""
        words = {**parameters, "password": parameters["password"].encode()}  # of a text it makes latin-1
        if tls.ca is not None:
            words |= {"ssl_ca": tls.ca, "ssl_verify_cert": True, "ssl_verify_identity": tls.identity}
        wait = parameters["connect_timeout"]  # who accepts a connection may be silent all the same
        try:
            made = self._connection(
                **words,
                ssl_cert=tls.cert,
                ssl_key=tls.key,
                charset="utf8mb4",
                autocommit=True,
                client_flag=self._flag,
                read_timeout=wait,
                write_timeout=answer,
            )
        except RuntimeError as error:
            if "cryptography" not in str(error):
                raise
            raise ConfigError(
                "without TLS this MySQL server is told passwords encrypted, which needs 'cryptography': "
                + how_to_install("mysql")
            ) from error
        made._read_timeout = answer
        return made  # type: ignore[no-any-return]

    def allow(self, connection: Any, answer: float) -> None:
        """The driver looks at it before each answer."""
        answers = getattr(connection._rfile, "raw", None)
        if isinstance(answers, _Answers):
            answers.limit, answer = answer, min(answer, HUSH)
        connection._read_timeout = answer

    def watch(self, connection: Any, lookout: Lookout) -> None:
        """Over TCP only: a local socket is closed with its server."""
        if not connection.unix_socket:
            connection._rfile.close()
            connection._rfile = io.BufferedReader(_Answers(connection._sock, connection._read_timeout, lookout))

    def socket(self, connection: Any) -> int:
        """As the driver has it."""
        return int(connection._sock.fileno())

    def cursor(self, connection: Any) -> MysqlCursor:
        """A cursor."""
        kind = _aiomysql_cursor() if isinstance(connection, Awaited) else self._cursor
        made: MysqlCursor = connection.cursor(kind)
        return made

    def in_transaction(self, connection: Any) -> bool:
        """What the server's last answer said."""
        return bool(connection.server_status & self._open)


class MysqlClient:
    """mysqlclient. It does not say whether a transaction is open, so one in autocommit counts as having none."""

    named = "a MySQLdb connection"
    twin = ""

    def __init__(self) -> None:
        try:
            import MySQLdb
            from MySQLdb.connections import Connection
            from MySQLdb.constants import CLIENT
            from MySQLdb.cursors import Cursor
        except ModuleNotFoundError as error:
            raise ConfigError(
                "mysql+mysqldb:// needs mysqlclient, which is not installed: pip install mysqlclient, or write mysql://"
            ) from error

        class PlainCursor(Cursor):  # type: ignore[misc]
            def mogrify(self, query: str, args: Any = None) -> str:
                literal, encoding = self.connection.literal, self.connection.encoding
                if isinstance(args, Mapping):
                    return query % {name: literal(value).decode(encoding) for name, value in args.items()}
                return query % tuple(literal(value).decode(encoding) for value in args or ())

        self.error: type[Exception] = MySQLdb.Error
        self.connection: type[Any] = Connection
        self._cursor = PlainCursor
        self._flag = CLIENT.MULTI_STATEMENTS | CLIENT.MULTI_RESULTS
        self._modern = MySQLdb.version_info[0] >= 2
        """Whether it knows ``ssl_mode``; before, only an option file could say it."""
        self._options: Any = None

    def connect(self, parameters: Mapping[str, Any], tls: Tls, answer: float | None) -> MysqlConnection:
        given = {name: value for name, value in parameters.items() if value is not None}
        ssl = {name: value for name, value in tls._asdict().items() if name != "identity" and value is not None}
        if ssl:
            given["ssl"] = ssl
        if tls.ca is not None:
            given |= self._verifying(tls.identity)
        if answer is not None:
            given |= dict.fromkeys(("read_timeout", "write_timeout"), math.ceil(answer))
        made: MysqlConnection = self.connection(**given, charset="utf8mb4", autocommit=True, client_flag=self._flag)
        return made

    def _verifying(self, identity: bool) -> dict[str, Any]:
        """Words that make the driver look at whose certificate it is, which it does not do for a CA alone."""
        if self._modern:
            return {"ssl_mode": "VERIFY_IDENTITY" if identity else "VERIFY_CA"}
        if not identity:
            return {}
        if self._options is None:
            self._options = NamedTemporaryFile("w", prefix="taskmq-", suffix=".cnf")  # noqa: SIM115  # as long as we
            self._options.write("[taskmq]\nssl-verify-server-cert=1\n")
            self._options.flush()
        return {"read_default_file": self._options.name, "read_default_group": "taskmq"}

    def cursor(self, connection: Any) -> MysqlCursor:
        made: MysqlCursor = connection.cursor(self._cursor)
        return made

    def allow(self, connection: Any, answer: float) -> None:
        """It stays as it was when the connection was opened."""

    def watch(self, connection: Any, lookout: Lookout) -> None:
        """It waits inside its C library."""

    def socket(self, connection: Any) -> int:
        """As the driver says."""
        return int(connection.fileno())

    def in_transaction(self, connection: Any) -> bool:
        """Nobody knows."""
        return False


@cache
def _aiomysql_cursor() -> type[Any]:
    """A plain cursor of aiomysql, which takes lists as PyMySQL's does, and is quiet.

    Its own makes Python warnings of the server's notes: a key is taken.
    """

    class PlainCursor(import_module("aiomysql").Cursor):  # type: ignore[misc]
        def mogrify(self, query: str, args: Any = None) -> str:
            if isinstance(args, Mapping):
                return query % {name: self._literal(value) for name, value in args.items()}
            return query if args is None else query % tuple(map(self._literal, args))

        def _literal(self, value: Any) -> str:
            if isinstance(value, (list, tuple)):
                return f"({','.join(map(self._literal, value))})"
            return str(self._get_db().escape(value))

        async def _show_warnings(self, connection: Any) -> None: ...

    return PlainCursor


@cache
def pymysql_driver() -> Driver:
    """PyMySQL."""
    return PyMysql()


@cache
def mysqldb_driver() -> Driver:
    """mysqlclient; raises ConfigError where it is not installed."""
    return MysqlClient()


def driver_of(scheme: str) -> Driver:
    """Return the driver for a URL's scheme. After ``pymysql.install_as_MySQLdb()``, ``+mysqldb`` means PyMySQL."""
    replaced = getattr(sys.modules.get("MySQLdb"), "__name__", None) == "pymysql"
    return mysqldb_driver() if scheme.endswith("+mysqldb") and not replaced else pymysql_driver()
