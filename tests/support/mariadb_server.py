"""A real MariaDB or MySQL server for tests, with one database per test location (compare ``sql_servers``).

The first server on PATH is used, or else Debian's MariaDB.
"""

import atexit
import os
import shutil
import socket
import subprocess
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

from taskmq._stores.values.releases import PLANS_RELEASE
from tests.support.guarded import GuardedProcess
from tests.support.servers import skip_without
from tests.support.sql_servers import TIMEOUT, SqlServer

_LATIN = "latin1"
"""The server's character set, which must not matter."""
_ZONE = "CET-1CEST,M3.5.0,M10.5.0/3"
"""The server's time zone, which must not matter either. Daylight saving time repeats an hour in autumn."""


def _program() -> str:
    """Return the path of the server's program."""
    for folder in (*os.get_exec_path(), "/usr/sbin"):
        for name in ("mariadbd", "mysqld"):
            if os.access(path := os.path.join(folder, name), os.X_OK):
                return path
    return skip_without("mariadb server", "apt-get install mariadb-server")


class MariadbServer(SqlServer):
    """A MariaDB server with durable commits, on a unix socket in a private folder.

    ``options`` are passed to the server each time it starts.
    """

    def __init__(self, *options: str) -> None:
        program = _program()
        self.is_mysql = "MariaDB" not in subprocess.run([program, "--version"], capture_output=True, text=True).stdout
        super().__init__("taskmq-my-")
        self.socket = f"{self.folder}/my.sock"
        self._arguments = ["--no-defaults", f"--datadir={self.folder}/data", f"--tmpdir={self.folder}"]
        if os.getuid() == 0:
            self._arguments.append("--user=root")
        install = [program, *self._arguments, "--initialize-insecure"]
        if not self.is_mysql:
            installer = shutil.which("mariadb-install-db")
            installer = installer or skip_without("mariadb-install-db", "apt-get install mariadb-server")
            install = [installer, *self._arguments, "--auth-root-authentication-method=normal", "--skip-test-db"]
        process = subprocess.run(install, capture_output=True, text=True, check=False, cwd=self.folder)
        if process.returncode:
            raise RuntimeError(f"{install[0]}: {process.stdout[-500:]} {process.stderr[-500:]}")
        self._program = program
        self._options = options
        self.start()
        atexit.register(self.stop)

    # ── starting and stopping ──

    def start(self, *options: str) -> None:
        """Start the server with these additional options, and wait for it."""
        log = Path(self.folder) / "log"
        settings = [f"--socket={self.socket}", f"--pid-file={self.folder}/pid", "--skip-networking"]
        settings += ["--innodb-flush-log-at-trx-commit=1", "--max-connections=300", "--innodb-buffer-pool-size=64M"]
        settings += ["--loose-mysqlx=OFF"]  # MySQL only: all servers on a machine would share this socket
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
        self._wait_until_started("MariaDB", log)

    def _accepts_connections(self) -> bool:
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

    def halt(self, *, crash: bool = False) -> None:
        """Stop the server and keep its data. ``crash`` kills it without a shutdown."""
        self._process.send_signal(9 if crash else 15)
        self._process.wait(TIMEOUT)
        Path(self.socket).unlink(missing_ok=True)

    def stop(self) -> None:
        """Stop the server and remove its folder. Do nothing in a forked child, which does not own the server."""
        if os.getpid() != self._owner:
            return
        if self._process.poll() is None:
            self.halt(crash=True)
        shutil.rmtree(self.folder, ignore_errors=True)

    # ── test locations ──

    def url(self, database: str, *, user: str = "root", scheme: str = "mariadb", **parameters: str) -> str:
        """Return a store URL for this server."""
        options = "".join(f"&{name}={quote(value)}" for name, value in parameters.items())
        return f"{scheme}://{user}@localhost/{database}?unix_socket={quote(self.socket)}{options}"

    def _make(self, database: str) -> None:
        from taskmq._stores.registry import open_schema

        self.execute(f"CREATE DATABASE {database}")
        open_schema(self.url(database)).up()

    def _wipe(self, database: str) -> None:
        # The next test repeats the seqs. Inserting over a deleted row that InnoDB has not purged takes extra locks.
        truncated_tables = ("taskmq_seqs", "taskmq_tasks")
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            cursor.execute(f"SHOW TABLES FROM {database}")
            connection.begin()
            for (table,) in cursor.fetchall():
                if table not in ("taskmq_schema", *truncated_tables):
                    cursor.execute(f"DELETE FROM {database}.{table}")
            cursor.execute(f"DELETE FROM {database}.taskmq_schema WHERE version>={PLANS_RELEASE}")
            connection.commit()
            for table in truncated_tables:
                cursor.execute(f"TRUNCATE TABLE {database}.{table}")

    def numbers(self, count: int) -> str:
        """Return SQL for a table ``s`` with the numbers ``n`` from 1 to ``count``."""
        return f"(SELECT seq AS n FROM seq_1_to_{count}) s"

    def execute(self, statement: str, database: str | None = None) -> list[tuple[Any, ...]]:
        """Run a statement as root, and return its rows."""
        with closing(self._connect(database)) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())


@cache
def mariadb_server() -> MariadbServer:
    """Return the server that the tests of this process share."""
    return MariadbServer()
