"""Opening a SQLite database: its URL, its pragmas, its schema, its connections."""

from __future__ import annotations

import os
import sqlite3
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path
from stat import S_ISDIR
from typing import Self, TypeVar
from urllib.parse import parse_qsl, unquote, urlsplit

from taskmq._utils.clock import Clock, SystemClock
from taskmq._utils.urls import without_secrets
from taskmq.errors import ConfigError, InvalidArgument, TransportError
from taskmq.transport.base import Capabilities, Finding
from taskmq.transport.sql.constants import ADDED_INDEXES, ADDED_TABLES, ADDED_TO_FILES, BATCH, SCHEMA_VERSION
from taskmq.transport.sql.networked.user_connection import driver_connection, no_transaction
from taskmq.transport.sql.rows import Found
from taskmq.transport.sql.schema.version import is_older
from taskmq.transport.sql.sqlite.dialect import DIALECT, asker
from taskmq.transport.sql.sqlite.errors import map_errors, translate
from taskmq.transport.sql.sqlite.file_identity import FileIdentity
from taskmq.transport.sql.sqlite.forks import ForkGate
from taskmq.transport.sql.sqlite.ranking import WatchedCrowd
from taskmq.transport.sql.sqlite.session import SqliteSession
from taskmq.transport.sql.sqlite.wakeup import Wakeup
from taskmq.transport.sql.sqlite.writer import Turnstile, Writer
from taskmq.transport.sql.statements.queries import Queries
from taskmq.transport.sql.transport import SqlTransport

T = TypeVar("T")
OLDEST = (3, 37, 0)
"""RETURNING, UPDATE FROM and generated columns."""
_SYNCHRONOUS = ("full", "normal", "off")
PATIENCE = 30.0
"""Seconds to wait for other writers before a verb fails."""
LONG = 0.002
"""Seconds of processor time from which on a call is a long one."""


class Settings:
    """A parsed ``sqlite:///path?synchronous=full`` URL; raises ConfigError with the way out."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        path = unquote(parts.path)
        if parts.netloc:
            raise ConfigError(
                f"{without_secrets(url)!r} names a host: write sqlite:///relative.db or sqlite:////absolute.db "
                "(three or four slashes)"
            )
        if not path.startswith("/") or path == "/":
            raise ConfigError(f"{without_secrets(url)!r} names no file: write sqlite:///taskmq.db")
        if path == "/:memory:":
            raise ConfigError(f"{without_secrets(url)!r} is not supported: use memory:// for a store in memory")
        if "\0" in path:
            raise ConfigError(f"{without_secrets(url)!r} has a NUL in its path, which no file can have")
        self.path = os.path.abspath(path[1:])
        options = dict(parse_qsl(parts.query, keep_blank_values=True))
        self.synchronous = options.pop("synchronous", "full").lower()
        if self.synchronous not in _SYNCHRONOUS:
            raise ConfigError(f"synchronous={self.synchronous!r} is not one of {', '.join(_SYNCHRONOUS)}")
        try:
            self.patience = float(options.pop("timeout", PATIENCE))
        except ValueError:
            self.patience = -1.0
        if not 0 <= self.patience < 1e6:
            raise ConfigError(f"{without_secrets(url)!r}: timeout is a number of seconds, 0 or more")
        if options:
            raise ConfigError(f"{without_secrets(url)!r}: unknown option {min(options)!r}; known: synchronous, timeout")


TAKE_TURN = "UPDATE taskmq_schema SET version=version WHERE 0"
"""Changes nothing and takes the one writer's place, which fails where a transaction has read an older state."""


class SqliteEngine:
    """One file: a writing connection behind the writer, and a few reading ones."""

    name = "sqlite"
    batch = BATCH
    plain = fast = False
    restart = 0.0
    capabilities = Capabilities(durable=True, shared=True)

    def __init__(self, settings: Settings, namespace: str, clock: Clock | None = None) -> None:
        if sqlite3.sqlite_version_info < OLDEST:
            raise ConfigError(f"SQLite {sqlite3.sqlite_version} is too old; taskmq needs 3.37 or newer")
        self.settings = settings
        self.namespace = namespace
        self._gate = ForkGate()
        self.clock: Clock = clock or SystemClock()
        self._crowd = WatchedCrowd(namespace)
        self._closed = False
        self._usual = 0.0
        """Seconds of processor time that a call of this namespace takes."""
        self._open()

    def _open(self) -> None:
        self._pid = os.getpid()
        self._idle: deque[sqlite3.Connection] = deque()
        path = self.settings.path
        with explained(path), self._gate:
            self._connection = connect(self.settings)
            self._turnstile = Turnstile(path, self.settings.patience)
            prepare_schema(self._connection, self._turnstile, path)
            self._files = FileIdentity(path, self._connection)
        self._wakeup = Wakeup()
        self._writer = Writer(self._connection, self._turnstile, self._gate)
        self._session = SqliteSession(self._connection, self.namespace, self.clock)

    def beside(self, namespace: str) -> Self:
        self._check()
        other = copy(self)
        other.namespace, other._wakeup = namespace, Wakeup(self._wakeup.spare)
        other._crowd, other._usual = WatchedCrowd(namespace), 0.0
        other._session = SqliteSession(self._connection, namespace, self.clock)
        return other

    def write(self, work: Callable[[SqliteSession], T], *, vital: bool = False, long: bool = False) -> T:
        self._check()

        def run() -> T:
            self._files.check()
            began = time.thread_time()
            try:
                self._session.look_at_clock()
                return work(self._session)
            finally:
                self._usual += (time.thread_time() - began - self._usual) / 4

        return self._writer.run(run, self._usual > LONG and not vital)

    def within(self, connection: object, queues: Sequence[str], work: Callable[[SqliteSession], T]) -> T:
        """Run ``work`` in a user's transaction, which has the file's one writer's place until it ends."""
        self._check()
        self._files.check()
        user = driver_connection(connection, sqlite3.Connection, "a sqlite3.Connection", "aiosqlite")
        if not user.in_transaction:
            if user.isolation_level is None:
                raise no_transaction('execute("BEGIN IMMEDIATE")')
            with map_errors():
                user.execute("BEGIN IMMEDIATE")
        with map_errors():
            cursor = user.cursor()
            cursor.row_factory = None  # it is the user's connection, and may make dictionaries
            file = cursor.execute("PRAGMA database_list").fetchone()[2]
            if not os.path.exists(file) or not os.path.samefile(file, self.settings.path):
                raise InvalidArgument(
                    f"the connection is to {file or 'memory'}, and the tasks are in {self.settings.path}"
                )
            user.execute("SAVEPOINT taskmq")
            try:
                user.execute(TAKE_TURN)
                result = work(SqliteSession(user, self.namespace, self.clock))
            except BaseException:
                if user.in_transaction:
                    user.execute("ROLLBACK TO taskmq")
                    user.execute("RELEASE taskmq")
                raise
            user.execute("RELEASE taskmq")
        return result

    def read(self, work: Callable[[Queries], T], *, long: bool = False) -> T:
        with self.reader() as connection, self._gate:
            return work(Queries(asker(connection), DIALECT, self.namespace))

    @contextmanager
    def reader(self) -> Iterator[sqlite3.Connection]:
        """A connection for reading, for one caller at a time."""
        self._check()
        self._files.check()
        with map_errors():
            try:
                connection = self._idle.pop()
            except IndexError:
                with self._gate:
                    connection = connect(self.settings)
                    connection.execute("PRAGMA query_only=1")
            try:
                yield connection
            finally:
                if self._closed:
                    connection.close()
                else:
                    self._idle.append(connection)

    def _check(self) -> None:
        if self._closed:
            raise TransportError("this store is closed")
        if self._pid != os.getpid():  # a connection must not cross a fork: start afresh in the child
            self._open()

    def signal(self, queues: Iterable[str] | None = None) -> None:
        self._wakeup.signal()

    def wake(self) -> None:
        self._wakeup.wake()

    def standing(self, queues: Sequence[str], most: int, now: int, *, sure: bool) -> Found:
        if sure:
            self._crowd.watch(queues, lambda work: self.write(lambda _: work(self._connection)))
        with self.reader() as connection, self._gate:
            return self._crowd.look(asker(connection), queues, most, sure=sure)

    def wait(self, queues: Sequence[str], timeout: float, now: Callable[[], int], without: Sequence[int]) -> bool:
        self._check()
        return self._wakeup.wait(self.reader, self._gate, self.namespace, self._crowd, queues, timeout, now, without)

    def watch(self, task_id: str, timeout: float) -> bool:
        self._check()
        return self._wakeup.watch(self.reader, self._gate, self.namespace, task_id, timeout)

    def checkup(self) -> list[Finding]:
        from taskmq.transport.sql.sqlite.diagnostics import checkup  # for operators only: no worker pays for it

        with self.reader() as connection, self._gate:
            return checkup(self.settings.path, connection, self.namespace)

    def damage(self) -> list[Finding]:
        from taskmq.transport.sql.sqlite.diagnostics import damage

        with self.reader() as connection, self._gate:
            return damage(self.settings.path, connection)

    def close(self) -> None:
        """Close every connection; the last process to do so folds the log into the file."""
        if self._closed:
            return
        self._closed = True
        self.wake()
        if self._pid != os.getpid():
            return
        while self._idle:
            self._idle.pop().close()
        self._connection.close()
        self._turnstile.close()


@contextmanager
def explained(path: str) -> Iterator[None]:
    """Errors on opening name the file."""
    try:
        yield
    except sqlite3.Error as error:
        known = translate(error)
        raise type(known)(f"{path}: {known}") from error


def make_private(path: str) -> None:
    """Make a missing file, for its user and what the umask leaves to the group: SQLite would let everybody read it.

    The files that SQLite keeps beside it get its mode. Not by opening it: where another thread has just done so, too,
    closing would end its locks. Whatever fails here fails in SQLite, which says why.
    """
    with suppress(OSError):
        os.mknod(path, 0o660)


class _Connection(sqlite3.Connection):
    """Closes itself with whoever has forgotten it: few programs close an app, and Python 3.13 would warn of it."""

    def __del__(self) -> None:
        with suppress(sqlite3.ProgrammingError):  # it was never opened
            self.close()


def connect(settings: Settings) -> sqlite3.Connection:
    """A connection to the file, which is made if it is missing."""
    try:
        has_place = S_ISDIR(Path(settings.path).parent.stat().st_mode)  # is_dir() hides why from Python 3.14 on
    except (FileNotFoundError, NotADirectoryError, ValueError):
        has_place = False
    except OSError as error:
        raise ConfigError(
            f"the directory of {settings.path} cannot be entered ({error.strerror}): check its permissions and those "
            "above it, or choose another path"
        ) from error
    if not has_place:
        raise ConfigError(f"the directory of {settings.path} does not exist; create it first")
    make_private(settings.path)
    connection = sqlite3.connect(
        settings.path,
        timeout=0,
        isolation_level=None,
        check_same_thread=False,
        factory=_Connection,
        cached_statements=256,
    )
    # Opening does not touch the file: the first pragma that reads it tells whether it is a database.
    connection.execute("PRAGMA busy_timeout=5000")
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute(f"PRAGMA synchronous={settings.synchronous}")
    connection.execute("PRAGMA temp_store=MEMORY")
    connection.execute("PRAGMA cache_size=-16000")
    connection.execute("PRAGMA journal_size_limit=67108864")
    connection.execute("PRAGMA busy_timeout=0")
    return connection


def prepare_schema(connection: sqlite3.Connection, turnstile: Turnstile, path: str) -> None:
    """Create the schema in a new database, and what an older one lacks; refuse one that this version does not know."""
    if _has_schema(connection, path) and _has_tables(connection, (*ADDED_TABLES, *ADDED_TO_FILES, *ADDED_INDEXES)):
        return
    from taskmq.transport.sql.sqlite.migrate import make_tables

    try:
        make_tables(connection, turnstile)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


def _has_schema(connection: sqlite3.Connection, path: str) -> bool:
    if not _has_tables(connection, ("taskmq_schema",)):
        return False
    found = connection.execute("SELECT max(version) FROM taskmq_schema").fetchone()[0] or 0
    if is_older(path, found):
        raise ConfigError(
            f"{path} has schema {found}, of a taskmq before its first release; there is no way from it to "
            f"{SCHEMA_VERSION}: start with a new file"
        )
    return True


def _has_tables(connection: sqlite3.Connection, names: Sequence[str]) -> bool:
    marks = ", ".join("?" * len(names))
    row = connection.execute(f"SELECT count(*) FROM sqlite_master WHERE name IN ({marks})", names).fetchone()
    return bool(row[0] == len(names))


def open_url(url: str, *, namespace: str = "default", clock: Clock | None = None) -> SqlTransport:
    """The store of a ``sqlite:///`` URL."""
    return SqlTransport(SqliteEngine(Settings(url), namespace, clock))
