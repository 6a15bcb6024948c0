"""The SQLite engine: opening, its errors, group commit, forks, several processes."""

import os
import signal
import sqlite3
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Enqueue, Store, Wait
from taskmq._stores.registry import open_store
from taskmq._stores.sql.sqlite.connection import Settings, connect
from taskmq._stores.sql.sqlite.forks import ForkGate
from taskmq._stores.sql.sqlite.writer import Turnstile, Writer
from taskmq.errors import ConfigError, StoreFull, TaskMQError, TransportError, TransportUnavailable


def message(size: int = 10) -> Message:
    return Message(id=new_id(), queue="q", handler="h", body=encode(Envelope(headers={"x": "y" * size})))


def drain(store: Store) -> list[str]:
    return [d.id for d in store.claim(Claim(queues=["q"], limit=10_000, worker="w")).deliveries]


# ── opening ──


@pytest.mark.parametrize(
    ("url", "expected_error"),
    [
        ("sqlite://taskmq.db", "three or four slashes"),
        ("sqlite:///", "names no file"),
        ("sqlite:///:memory:", "use memory://"),
        ("sqlite:///%3Amemory%3A?timeout=1", "use memory://"),
        ("sqlite:///q.db?synchronous=maybe", "full, normal, off"),
        ("sqlite:///q.db?timeout=soon", "number of seconds"),
        ("sqlite:///q.db?wal=1", "unknown option 'wal'"),
        ("sqlite:////nowhere/at/all/q.db", "directory of /nowhere/at/all/q.db does not exist"),
    ],
)
def test_a_bad_url_is_refused_in_one_line(url: str, expected_error: str) -> None:
    with pytest.raises(ConfigError, match=expected_error) as caught:
        open_store(url)
    assert "\n" not in str(caught.value)


def test_new_file_is_not_world_readable(tmp_path: Path) -> None:
    """The group's access follows the umask, others cannot read any of the files, and an existing file keeps its
    mode.
    """
    (tmp_path / "old.db").touch(mode=0o604)
    for name, umask, mode in (("own", 0o077, 0o600), ("shared", 0o002, 0o660), ("old", 0o022, 0o604)):
        before = os.umask(umask)
        try:
            store = open_store(f"sqlite:///{tmp_path}/{name}.db")
        finally:
            os.umask(before)
        store.enqueue(Enqueue(messages=[message()]))
        assert {stat.S_IMODE((tmp_path / f"{name}.db{end}").stat().st_mode) for end in ("", "-wal", "-shm")} == {mode}
        store.close()


def test_three_slashes_are_relative_and_four_absolute(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """sqlite:///x.db is a file in the working directory."""
    monkeypatch.chdir(tmp_path)
    assert Settings("sqlite:///x.db").path == f"{tmp_path}/x.db"
    assert Settings("sqlite:////var/x.db").path == "/var/x.db"


def test_non_database_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "notes.db"
    path.write_text("dear diary, " * 100)
    with pytest.raises(ConfigError, match=r"notes\.db: .*not a SQLite database"):
        open_store(f"sqlite:///{path}")
    assert path.read_text().startswith("dear diary")


def test_a_newer_schema_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    open_store(f"sqlite:///{path}").close()
    with sqlite3.connect(path) as connection:
        connection.execute("UPDATE taskmq_schema SET version=99")
    connection.close()
    with pytest.raises(ConfigError, match=r"schema 99, made by a newer taskmq.*upgrade"):
        open_store(f"sqlite:///{path}")


_AS_NOBODY = """
import os, sys
from taskmq._stores.registry import open_store
from taskmq.errors import TaskMQError
from taskmq._model.envelope import Envelope, encode
from taskmq._model.message import Message
from taskmq._stores.base import Enqueue
open_store(sys.argv[2]).close()  # everything is imported while it may be read
os.setgroups([]); os.setgid(65534); os.setuid(65534)
try:
    store = open_store(sys.argv[1])
    store.enqueue(Enqueue(messages=[Message(id="0" * 32, queue="q", handler="h", body=encode(Envelope()))]))
except TaskMQError as error:
    print(f"{type(error).__name__}: {error}")
"""


@pytest.fixture
def public() -> Iterator[Path]:
    """A directory that other users may enter, unlike pytest's."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


@pytest.mark.skipif(os.name != "posix" or os.getuid() != 0, reason="needs root to drop its rights")
@pytest.mark.parametrize("relative_path", ["q.db", "made.db", "closed/q.db", "closed/inner/q.db"])
def test_unwritable_path_raises_clear_error(public: Path, relative_path: str) -> None:
    path = public / relative_path
    if relative_path.startswith("closed"):
        path.parent.mkdir(parents=True)
        (public / "closed").chmod(0o700)
    if relative_path == "made.db":
        open_store(f"sqlite:///{path}").close()
        path.chmod(0o644)
    code = f"import sys; sys.path[:0] = {sys.path!r}\n{_AS_NOBODY}"
    urls = [f"sqlite:///{path}", f"sqlite:///{public}/other.db"]
    run = subprocess.run([sys.executable, "-c", code, *urls], capture_output=True, text=True, check=False)
    lines = run.stdout.strip().splitlines()
    assert run.stderr == ""
    assert len(lines) == 1
    assert str(path) in lines[0]
    assert "permission" in lines[0] or "may be written" in lines[0]


# ── bad days ──


def test_a_full_disk_is_store_full_and_stores_nothing(tmp_path: Path) -> None:
    store = open_store(f"sqlite:///{tmp_path}/q.db")
    first = message()
    store.enqueue(Enqueue(messages=[first]))
    pages = store._engine._connection.execute("PRAGMA page_count").fetchone()[0]  # type: ignore[attr-defined]
    store._engine._connection.execute(f"PRAGMA max_page_count={pages + 4}")  # type: ignore[attr-defined]
    with pytest.raises(StoreFull, match="nothing was stored"):
        store.enqueue(Enqueue(messages=[message(2000) for _ in range(50)]))
    assert [info.id for info in store.get([first.id]) if info] == [first.id]
    store._engine._connection.execute("PRAGMA max_page_count=1000000")  # type: ignore[attr-defined]
    store.enqueue(Enqueue(messages=[message(2000) for _ in range(50)]))
    assert len(drain(store)) == 51
    store.close()


def test_a_lock_held_by_another_program_ends_in_unavailable(tmp_path: Path) -> None:
    store = open_store(f"sqlite:///{tmp_path}/q.db?timeout=0.05")
    other = sqlite3.connect(tmp_path / "q.db", isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(TransportUnavailable, match="this process holds it"):
        store.enqueue(Enqueue(messages=[message()]))
    other.execute("ROLLBACK")
    other.close()
    store.enqueue(Enqueue(messages=[message()]))
    store.close()


def test_a_killed_writer_leaves_nothing_behind(tmp_path: Path) -> None:
    code = (
        f"import sys, os, signal; sys.path[:0] = {sys.path!r}\n"
        "from taskmq._stores.registry import open_store\n"
        "store = open_store(sys.argv[1])\n"
        "def work(session):\n    session.pause('q', True)\n    os.kill(os.getpid(), signal.SIGKILL)\n"
        "store._engine.write(work)\n"
    )
    url = f"sqlite:///{tmp_path}/q.db"
    run = subprocess.run([sys.executable, "-c", code, url], check=False)
    assert run.returncode == -signal.SIGKILL
    store = open_store(url)
    store.enqueue(Enqueue(messages=[message()]))
    assert len(drain(store)) == 1
    store.close()


def test_closed_store_raises_transport_error(tmp_path: Path) -> None:
    store = open_store(f"sqlite:///{tmp_path}/q.db")
    store.close()
    store.close()
    with pytest.raises(TransportError, match="closed"):
        store.enqueue(Enqueue(messages=[message()]))
    with pytest.raises(TransportError, match="closed"):
        store.get(["0" * 32])


def test_a_fork_opens_its_own_connections(tmp_path: Path) -> None:
    store = open_store(f"sqlite:///{tmp_path}/q.db")
    store.enqueue(Enqueue(messages=[message()]))
    child = os.fork()
    if child == 0:
        try:
            store.enqueue(Enqueue(messages=[message()]))
            os._exit(0)
        except BaseException:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    store.enqueue(Enqueue(messages=[message()]))
    assert len(drain(store)) == 3
    store.close()


def test_a_fork_that_cannot_open_the_file_never_uses_the_inherited_connection(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    with closing(open_store(f"sqlite:///{tmp_path}/folder/q.db")) as store:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                (tmp_path / "folder").rename(tmp_path / "moved")
                for _ in range(2):
                    with pytest.raises(ConfigError, match="does not exist"):
                        store.enqueue(Enqueue(messages=[message()]))
                (tmp_path / "moved").rename(tmp_path / "folder")
                store.enqueue(Enqueue(messages=[message()]))
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0
        assert len(drain(store)) == 1


# ── group commit ──


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    connection = sqlite3.connect(tmp_path / "w.db", isolation_level=None, check_same_thread=False)
    connection.execute("CREATE TABLE t (x INTEGER UNIQUE)")
    yield connection
    connection.close()


@pytest.fixture
def turnstile(tmp_path: Path) -> Iterator[Turnstile]:
    turnstile = Turnstile(str(tmp_path / "w.db"), 1.0)
    yield turnstile
    turnstile.close()


def test_concurrent_callers_share_commit(connection: sqlite3.Connection, turnstile: Turnstile) -> None:
    """While one transaction is under way the others gather, and all of them are committed by the next one."""
    writer = Writer(connection, turnstile, ForkGate())
    commits: list[str] = []
    connection.set_trace_callback(lambda sql: commits.append(sql) if sql == "COMMIT" else None)
    inside, proceed = threading.Event(), threading.Event()

    def slow() -> None:
        inside.set()
        proceed.wait(10)

    first = threading.Thread(target=writer.run, args=(slow,))
    first.start()
    inside.wait(10)
    threads = [
        threading.Thread(target=writer.run, args=(lambda i=i: connection.execute("INSERT INTO t VALUES (?)", (i,)),))
        for i in range(8)
    ]
    for thread in threads:
        thread.start()
    while writer.group.waiting() < 8:
        threading.Event().wait(0.001)
    proceed.set()
    for thread in [first, *threads]:
        thread.join(10)
    assert len(commits) == 2
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (8,)


def test_caller_error_does_not_affect_shared_commit(connection: sqlite3.Connection, turnstile: Turnstile) -> None:
    writer = Writer(connection, turnstile, ForkGate())
    inside, proceed = threading.Event(), threading.Event()
    results: dict[int, object] = {}

    def insert(i: int) -> int:
        connection.execute("INSERT INTO t VALUES (?)", (100 + i,))
        connection.execute("INSERT INTO t VALUES (?)", (i % 4,))
        return i

    def call(i: int) -> None:
        try:
            results[i] = writer.run(lambda: insert(i))
        except TaskMQError as error:
            results[i] = error

    first = threading.Thread(target=writer.run, args=(lambda: (inside.set(), proceed.wait(10)),))
    first.start()
    inside.wait(10)
    threads = [threading.Thread(target=call, args=(i,)) for i in range(5)]
    for thread in threads:
        thread.start()
    while writer.group.waiting() < 5:
        threading.Event().wait(0.001)
    proceed.set()
    for thread in [first, *threads]:
        thread.join(10)
    failed = [i for i, result in results.items() if isinstance(result, TaskMQError)]
    assert len(failed) == 1
    assert failed[0] % 4 == 0
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (8,)


def test_failed_commit_raises_for_all_callers(connection: sqlite3.Connection, turnstile: Turnstile) -> None:
    connection.execute("PRAGMA foreign_keys=1")
    connection.execute("CREATE TABLE p (id INTEGER PRIMARY KEY)")
    connection.execute("CREATE TABLE c (id INTEGER REFERENCES p DEFERRABLE INITIALLY DEFERRED)")
    writer = Writer(connection, turnstile, ForkGate())
    inside, proceed = threading.Event(), threading.Event()
    errors: list[TaskMQError] = []

    def call(statement: str) -> None:
        try:
            writer.run(lambda: connection.execute(statement))
        except TaskMQError as error:
            errors.append(error)

    first = threading.Thread(target=writer.run, args=(lambda: (inside.set(), proceed.wait(10)),))
    first.start()
    inside.wait(10)
    statements = ["INSERT INTO c VALUES (7)", "INSERT INTO t VALUES (1)"]
    threads = [threading.Thread(target=call, args=(statement,)) for statement in statements]
    for thread in threads:
        thread.start()
    while writer.group.waiting() < 2:
        threading.Event().wait(0.001)
    proceed.set()
    for thread in [first, *threads]:
        thread.join(10)
    assert len(errors) == 2
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
    writer.run(lambda: connection.execute("INSERT INTO t VALUES (1)"))


# ── waking ──


def test_an_enqueue_of_another_process_ends_the_wait(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/q.db"
    store, other = open_store(url), open_store(url)
    results: list[bool] = []
    waiter = threading.Thread(target=lambda: results.append(store.wait(Wait(queues=["q"], timeout=20))))
    waiter.start()
    other.enqueue(Enqueue(messages=[message()]))
    waiter.join(10)
    assert results == [True]
    store.close()
    other.close()


def test_opening_waits_until_a_new_file_can_switch_to_wal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite does not call its busy handler for this lock, which another process takes when it opens the file too."""
    other = sqlite3.connect(tmp_path / "q.db", isolation_level=None, check_same_thread=False)
    other.execute("BEGIN IMMEDIATE")
    with monkeypatch.context() as patch:
        patch.setattr("taskmq._stores.sql.sqlite.connection.OPEN_TIMEOUT", 0.05)
        with pytest.raises(TransportUnavailable, match=r"q\.db is locked"):
            open_store(f"sqlite:///{tmp_path}/q.db")
    release = threading.Timer(0.2, other.close)
    release.start()
    try:
        with closing(open_store(f"sqlite:///{tmp_path}/q.db?timeout=0")) as store:
            assert len(store.enqueue(Enqueue(messages=[message()]))) == 1
    finally:
        release.join()


def test_concurrent_connections_can_read_a_new_file(tmp_path: Path) -> None:
    """The first reader builds the log's index under a lock, and the last connection to close locks the file."""

    def count_tables(url: str) -> int:
        with closing(connect(Settings(url))) as connection:
            return connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]

    with ThreadPoolExecutor(6) as pool:
        for number in range(300):
            assert list(pool.map(count_tables, [f"sqlite:///{tmp_path}/{number}.db"] * 6)) == [0] * 6
