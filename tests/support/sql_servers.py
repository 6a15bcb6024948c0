"""Real database servers for tests, started on first use and stopped when the process exits.

The first PostgreSQL on PATH is used, or else Debian's. It runs with fsync and synchronous commits in a private folder,
on a memory file system if there is one. If it is missing, tests are skipped locally and fail with ``CI=true``.

Each test gets a schema. A server has a few reusable schemas, and the least recently used one is emptied and handed out
next.
"""

import atexit
import os
import pwd
import shutil
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections import OrderedDict
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

from taskmq._stores.values.releases import PLANS_RELEASE
from tests.support.guarded import GuardedProcess
from tests.support.servers import skip_without

TIMEOUT = PATIENCE = 60.0
SCHEMAS = 6
"""The number of test locations that a server keeps."""


def programs() -> Path | None:
    """Return the folder of the first PostgreSQL on PATH, or else of Debian's."""
    program = shutil.which("postgres")
    folders = [Path(program).resolve().parent] if program else sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    usable = [folder for folder in folders if (folder / "postgres").exists() and (folder / "initdb").exists()]
    return usable[-1] if usable else None


def unprivileged() -> dict[str, Any]:
    """Return the ``subprocess`` arguments that run a server as another user, because it refuses to run as root."""
    if os.getuid() != 0:
        return {}
    for name in ("postgres", "nobody"):
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            continue
        return {"user": entry.pw_uid, "group": entry.pw_gid, "extra_groups": []}
    raise RuntimeError("a database server does not run as root, and there is no user postgres or nobody")


BY_HAND = "tests"
"""The application name of the connections from ``PostgresServer.execute``."""


class SqlServer(ABC):
    """A database server in a private folder, with reusable test locations (schemas or databases)."""

    parent_folder = "/dev/shm" if os.path.isdir("/dev/shm") else None
    """Where new servers keep their data. None is the temporary directory."""
    _process: GuardedProcess

    def __init__(self, folder_prefix: str) -> None:
        self._owner = os.getpid()
        self.folder = tempfile.mkdtemp(prefix=folder_prefix, dir=self.parent_folder)
        self._locations: OrderedDict[str, str] = OrderedDict()

    @property
    def pid(self) -> int:
        """The id of the server's process."""
        return self._process.pid

    @abstractmethod
    def start(self) -> None:
        """Start the server, and return when it accepts connections."""

    @abstractmethod
    def halt(self, *, crash: bool = False) -> None:
        """Stop the server and keep its data. ``crash`` kills it without a shutdown."""

    def restart(self, *, crash: bool = False) -> None:
        """Stop the server, gracefully or abruptly, and start it again."""
        self.halt(crash=crash)
        self.start()

    def place(self, name: str) -> str:
        """Return the schema or database for this name. On first use, it has taskmq's tables and no rows."""
        location = self._locations.get(name)
        if location is not None:
            self._locations.move_to_end(name)
            return location
        if len(self._locations) < SCHEMAS:
            location = f"place{len(self._locations)}"
            self._make(location)
        else:
            _, location = self._locations.popitem(last=False)
            self._wipe(location)
        self._locations[name] = location
        return location

    @abstractmethod
    def _make(self, location: str, /) -> None:
        """Create a location with taskmq's tables."""

    @abstractmethod
    def _wipe(self, location: str, /) -> None:
        """Delete the rows of a location, so that it can be reused."""

    @abstractmethod
    def _accepts_connections(self) -> bool: ...

    def _wait_until_started(self, product: str, log: Path) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not self._accepts_connections():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{product} does not start: {log.read_text()[-1000:]}")
            time.sleep(0.02)


class PostgresServer(SqlServer):
    """A PostgreSQL server on a unix socket in a private folder. ``follows`` makes it a standby of that server."""

    def __init__(self, *, follows: PostgresServer | None = None) -> None:
        folder = programs() or skip_without("PostgreSQL server", "apt-get install postgresql")
        super().__init__("taskmq-pg-")
        self._user = unprivileged()
        if self._user:
            os.chown(self.folder, self._user["user"], self._user["group"])
            os.chmod(self.folder, 0o755)
            folder = self._accessible_programs(folder)
        self._programs = folder
        self._wiping_connection: Any = None
        self._data = f"{self.folder}/data"
        if follows is None:
            arguments = ["-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync"]
            self._run("initdb", "-D", self._data, "-U", "postgres", *arguments)
        else:
            arguments = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
            self._run("pg_basebackup", "-D", self._data, "-U", "postgres", "-h", follows.folder, *arguments)
        self.start()
        atexit.register(self.stop)

    def _accessible_programs(self, folder: Path) -> Path:
        """Return the folder of the programs, after copying them if the server's user cannot run them there."""
        probe = subprocess.run(
            [str(folder / "postgres"), "--version"], capture_output=True, check=False, cwd="/", **self._user
        )
        if probe.returncode == 0:
            return folder
        shutil.copytree(folder.parent, f"{self.folder}/install", symlinks=True)
        return Path(self.folder) / "install" / "bin"

    def _run(self, program: str, *arguments: str) -> None:
        process = subprocess.run(
            [str(self._programs / program), *arguments],
            capture_output=True,
            text=True,
            check=False,
            cwd=self.folder,
            env=_environment(),
            **self._user,
        )
        if process.returncode:
            raise RuntimeError(f"{program}: {process.stderr[-1000:]}")

    # ── starting and stopping ──

    def start(self, *, largest_file: int | None = None) -> None:
        """Start the server and wait for it. ``largest_file`` limits file sizes in bytes, to simulate a full disk."""
        self._close_wiping_connection()
        log = Path(self.folder) / "log"
        settings = {
            "listen_addresses": "",
            "unix_socket_directories": self.folder,
            "max_connections": "300",
            "shared_buffers": "64MB",
            "max_wal_size": "256MB",
        }
        arguments = [argument for name, value in settings.items() for argument in ("-c", f"{name}={value}")]
        with log.open("ab") as out:
            limit = [] if largest_file is None else ["prlimit", f"--fsize={largest_file}"]
            self._process = GuardedProcess(
                [*limit, str(self._programs / "postgres"), "-D", self._data, *arguments],
                self.folder,
                stdout=out,
                stderr=out,
                stdin=subprocess.DEVNULL,
                cwd=self.folder,
                env=_environment(),
                **self._user,
            )
        self._wait_until_started("PostgreSQL", log)

    def _accepts_connections(self) -> bool:
        import psycopg

        try:
            psycopg.connect(self.dsn()).close()
        except psycopg.OperationalError:
            return False
        return True

    def halt(self, *, crash: bool = False) -> None:
        """Stop the server and keep its data. ``crash`` kills it without a shutdown."""
        if crash:
            subprocess.run(["kill", "-9", "--", *self._process_ids()], check=False, capture_output=True)
        else:
            self._process.send_signal(2)  # SIGINT: fast shutdown
        self._process.wait(TIMEOUT)
        Path(self.folder, ".s.PGSQL.5432").unlink(missing_ok=True)

    def _process_ids(self) -> list[str]:
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()
        return [str(self._process.pid), *children]

    def stop(self) -> None:
        """Stop the server and remove its folder. Do nothing in a forked child, which does not own the server."""
        if os.getpid() != self._owner:
            return
        self._close_wiping_connection()
        if self._process.poll() is None:
            self._process.send_signal(3)  # SIGQUIT: immediate
            self._process.wait(TIMEOUT)
        shutil.rmtree(self.folder, ignore_errors=True)

    # ── test locations ──

    def dsn(self, database: str = "postgres") -> str:
        """Return the superuser's connection string for psycopg."""
        return f"host={self.folder} user=postgres dbname={database}"

    def url(
        self, schema: str | None = None, *, user: str = "postgres", database: str = "postgres", **parameters: str
    ) -> str:
        """Return a store URL for this server."""
        if schema is not None:
            parameters = {**parameters, "options": f"-csearch_path={schema}"}
        options = "".join(f"&{name}={quote(value)}" for name, value in parameters.items())
        return f"postgresql://{user}@/{database}?host={quote(self.folder)}{options}"

    def _make(self, schema: str) -> None:
        from taskmq._stores.registry import open_schema

        self.execute(f"CREATE SCHEMA {schema}")
        open_schema(self.url(schema)).up()

    def _wipe(self, schema: str) -> None:
        import psycopg

        if self._wiping_connection is None:  # a new connection would spend most of its time on reading the catalog
            self._wiping_connection = psycopg.connect(self.dsn(), autocommit=True, options="-csynchronous_commit=off")
        connection = self._wiping_connection
        tables = connection.execute(
            "SELECT tablename FROM pg_tables WHERE schemaname=%s AND tablename<>'taskmq_schema'", (schema,)
        ).fetchall()
        connection.execute(
            "".join(f"DELETE FROM {schema}.{table};" for (table,) in tables)
            + f"DELETE FROM {schema}.taskmq_schema WHERE version>={PLANS_RELEASE};"
            + f"SELECT setval('{schema}.taskmq_seq', 1, false)"
        )

    def _close_wiping_connection(self) -> None:
        if self._wiping_connection is not None:
            self._wiping_connection.close()
            self._wiping_connection = None

    def numbers(self, count: int) -> str:
        """Return SQL for a table ``s`` with the numbers ``n`` from 1 to ``count``."""
        return f"generate_series(1, {count}) AS s(n)"

    def execute(self, statement: str, schema: str = "public") -> list[tuple[Any, ...]]:
        """Run a statement as the superuser, and return its rows."""
        import psycopg

        options = f"-csearch_path={schema} -capplication_name={BY_HAND}"
        with psycopg.connect(self.dsn(), autocommit=True, options=options) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []


def _environment() -> dict[str, str]:
    return {**{name: value for name, value in os.environ.items() if not name.startswith("PG")}, "LC_ALL": "C"}


@cache
def postgres_server() -> PostgresServer:
    """Return the server that the tests of this process share."""
    return PostgresServer()
