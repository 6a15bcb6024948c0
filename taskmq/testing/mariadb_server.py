"""A real MariaDB or MySQL server for tests, with one database per test location (compare ``sql_servers``).

The first server on PATH is used, or else Debian's MariaDB.
"""

from __future__ import annotations

import atexit
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections import OrderedDict
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

from taskmq.testing.guarded import GuardedProcess
from taskmq.testing.servers import skip_or_fail
from taskmq.testing.sql_servers import SCHEMAS, TIMEOUT

_LATIN = "latin1"
"""The server's character set, which must not matter."""
_ZONE = "CET-1CEST,M3.5.0,M10.5.0/3"
"""Its time zone, which must not matter either: Central Europe's, with an hour in autumn that comes twice."""


def _program() -> str:
    """The server's program."""
    for folder in (*os.get_exec_path(), "/usr/sbin"):
        for name in ("mariadbd", "mysqld"):
            if os.access(path := os.path.join(folder, name), os.X_OK):
                return path
    return skip_or_fail("mariadb server", "apt-get install mariadb-server")


class MariadbServer:
    """A MariaDB server with durable commits, on a unix socket in a private folder.

    ``options`` are passed to the server each time it starts.
    """

    def __init__(self, *options: str) -> None:
        program = _program()
        self.is_mysql = "MariaDB" not in subprocess.run([program, "--version"], capture_output=True, text=True).stdout
        self._owner = os.getpid()
        self.folder = tempfile.mkdtemp(prefix="taskmq-my-", dir="/dev/shm" if os.path.isdir("/dev/shm") else None)
        self.socket = f"{self.folder}/my.sock"
        self._arguments = ["--no-defaults", f"--datadir={self.folder}/data", f"--tmpdir={self.folder}"]
        if os.getuid() == 0:
            self._arguments.append("--user=root")
        install = [program, *self._arguments, "--initialize-insecure"]
        if not self.is_mysql:
            maker = shutil.which("mariadb-install-db")
            maker = maker or skip_or_fail("mariadb-install-db", "apt-get install mariadb-server")
            install = [maker, *self._arguments, "--auth-root-authentication-method=normal", "--skip-test-db"]
        done = subprocess.run(install, capture_output=True, text=True, check=False, cwd=self.folder)
        if done.returncode:
            raise RuntimeError(f"{install[0]}: {done.stdout[-500:]} {done.stderr[-500:]}")
        self._program = program
        self._options = options
        self._databases: OrderedDict[str, str] = OrderedDict()
        self.start()
        atexit.register(self.stop)

    # ── life ──

    def start(self, *options: str) -> None:
        """Start it with these options, too, and return when it answers."""
        log = Path(self.folder) / "log"
        settings = [f"--socket={self.socket}", f"--pid-file={self.folder}/pid", "--skip-networking"]
        settings += ["--innodb-flush-log-at-trx-commit=1", "--max-connections=300", "--innodb-buffer-pool-size=64M"]
        settings += ["--loose-mysqlx=OFF"]  # of MySQL alone: a socket that all servers of a machine would share
        settings += [f"--character-set-server={_LATIN}", f"--collation-server={_LATIN}_swedish_ci"]
        with log.open("ab") as out:
            self._process = GuardedProcess(
                [self._program, *self._arguments, *settings, *self._options, *options],
                self.folder,
                stdout=out,
                stderr=out,
                stdin=subprocess.DEVNULL,
                cwd=self.folder,
                env={**os.environ, "TZ": _ZONE},
            )
        deadline = time.monotonic() + TIMEOUT
        while not self._answers():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"MariaDB does not start: {log.read_text()[-1000:]}")
            time.sleep(0.02)

    def _answers(self) -> bool:
        with socket.socket(socket.AF_UNIX) as client:  # the driver leaves its socket behind when it is refused
            if client.connect_ex(self.socket) != 0:
                return False
        self._connect().close()
        return True

    def _connect(self, database: str | None = None) -> Any:
        import pymysql

        return pymysql.connect(
            unix_socket=self.socket,
            user="root",
            charset="utf8mb4",
            database=database,
            autocommit=True,
            ssl_disabled=True,
        )

    def restart(self, *, crash: bool = False) -> None:
        """Stop the server, gracefully or abruptly, and start it again."""
        self.halt(crash=crash)
        self.start()

    def halt(self, *, crash: bool = False) -> None:
        """Stop it. ``crash``: as if the power had gone."""
        self._process.send_signal(9 if crash else 15)
        self._process.wait(TIMEOUT)
        Path(self.socket).unlink(missing_ok=True)

    def stop(self) -> None:
        """End it and remove its folder. Not in a forked child: it is not its server."""
        if os.getpid() != self._owner:
            return
        if self._process.poll() is None:
            self.halt(crash=True)
        shutil.rmtree(self.folder, ignore_errors=True)

    # ── places ──

    @property
    def pid(self) -> int:
        """The id of the server's process."""
        return self._process.pid

    def url(self, database: str, *, user: str = "root", scheme: str = "mariadb", **parameters: str) -> str:
        """A URL for it."""
        options = "".join(f"&{name}={quote(value)}" for name, value in parameters.items())
        return f"{scheme}://{user}@localhost/{database}?unix_socket={quote(self.socket)}{options}"

    def place(self, name: str) -> str:
        """The database of this place, which is empty when it is first asked for."""
        database = self._databases.get(name)
        if database is not None:
            self._databases.move_to_end(name)
            return database
        if len(self._databases) < SCHEMAS:
            database = f"place{len(self._databases)}"
            self._make(database)
        else:
            _, database = self._databases.popitem(last=False)
            self._wipe(database)
        self._databases[name] = database
        return database

    def _make(self, database: str) -> None:
        from taskmq.transport.registry import open_schema

        self.execute(f"CREATE DATABASE {database}")
        open_schema(self.url(database)).up()

    def _wipe(self, database: str) -> None:
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            cursor.execute(f"SHOW TABLES FROM {database}")
            connection.begin()
            for (table,) in cursor.fetchall():
                if table not in ("taskmq_schema", "taskmq_seqs"):
                    cursor.execute(f"DELETE FROM {database}.{table}")
            connection.commit()
            cursor.execute(f"ALTER TABLE {database}.taskmq_seqs AUTO_INCREMENT=1")

    def numbers(self, count: int) -> str:
        """A table ``s`` with the numbers ``n`` from 1."""
        return f"(SELECT seq AS n FROM seq_1_to_{count}) s"

    def execute(self, statement: str, database: str | None = None) -> list[tuple[Any, ...]]:
        """Run a statement as root; its rows, if it has any."""
        with closing(self._connect(database)) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())


@cache
def mariadb_server() -> MariadbServer:
    """The server that the tests of this process share."""
    return MariadbServer()
