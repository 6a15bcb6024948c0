"""A real pgbouncer in transaction mode, for tests: between a store and a PostgreSQL server of this process."""

import atexit
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from functools import cache
from pathlib import Path
from urllib.parse import quote

from tests.support.guarded import GuardedProcess
from tests.support.servers import skip_without
from tests.support.sql_servers import SCHEMAS, TIMEOUT, PostgresServer, postgres_server, unprivileged

POOL = 6
"""Sessions that the server sees, however many there are in front of the pooler."""
_SETTINGS = """
[databases]
{databases}
[pgbouncer]
listen_addr =
unix_socket_dir = {folder}
auth_type = any
pool_mode = transaction
server_login_retry = 1
default_pool_size = {pool}
max_client_conn = 200
ignore_startup_parameters = extra_float_digits{ignored}
server_round_robin = {rotates:d}
{statements}
"""


# Every client is the server's superuser. Permissions are tested without a pooler.
_DATABASE = "{schema} = host={server} dbname=postgres user=postgres connect_query='SET search_path={schema}'"


class Pgbouncer:
    """A PgBouncer on a unix socket in a private folder. Each test location on the server is a database here.

    With ``deaf``, it ignores a client's startup settings instead of rejecting the client. With ``rotates``, each
    transaction gets another session, as it does under load. A PgBouncer of version 1.21 or newer keeps prepared
    statements unless ``max_statements`` is 0.
    """

    def __init__(
        self, server: PostgresServer, *, deaf: bool = False, rotates: bool = False, max_statements: int = 200
    ) -> None:
        program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
        if program is None:
            skip_without("pgbouncer", "apt-get install pgbouncer")
        major, minor, *_ = re.findall(r"\d+", subprocess.check_output([program, "--version"], text=True))
        has_setting = (int(major), int(minor)) >= (1, 21)
        self.keeps_statements = has_setting and max_statements > 0
        self.server = server
        self._owner = os.getpid()
        self.folder = tempfile.mkdtemp(prefix="taskmq-pool-")
        settings = Path(self.folder, "pgbouncer.ini")
        schemas = [f"place{number}" for number in range(SCHEMAS)]
        databases = "\n".join(_DATABASE.format(schema=schema, server=server.folder) for schema in schemas)
        ignored = ",options" if deaf else ""
        settings.write_text(
            _SETTINGS.format(
                databases=databases,
                folder=self.folder,
                pool=POOL,
                ignored=ignored,
                rotates=rotates,
                statements=f"max_prepared_statements = {max_statements}" if has_setting else "",
            )
        )
        user = unprivileged()
        if user:
            shutil.chown(self.folder, user["user"], user["group"])
            os.chmod(self.folder, 0o755)
        self._command = [program, str(settings)]
        self._start()
        atexit.register(self.stop)

    def _start(self) -> None:
        with Path(self.folder, "log").open("ab") as out:
            self._process = GuardedProcess(
                self._command,
                self.folder,
                stdout=out,
                stderr=out,
                stdin=subprocess.DEVNULL,
                cwd="/",
                **unprivileged(),
            )
        end = time.monotonic() + TIMEOUT
        while not self._accepts():
            if self._process.poll() is not None or time.monotonic() > end:
                raise RuntimeError(f"pgbouncer does not start: {Path(self.folder, 'log').read_text()[-1000:]}")
            time.sleep(0.01)

    def _accepts(self) -> bool:
        """Return whether the pooler accepts connections. Its socket file appears before it listens."""
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex(f"{self.folder}/.s.PGSQL.6432") == 0

    def url(self, schema: str, **parameters: str) -> str:
        """A URL of a place on the server, by way of the pooler."""
        options = "".join(f"&{name}={quote(value)}" for name, value in parameters.items())
        return f"postgresql://postgres@/{schema}?host={quote(self.folder)}&port=6432{options}"

    def restart(self) -> None:
        """Kill the pooler, and start another at the same address."""
        self._process.kill()
        self._process.wait(TIMEOUT)
        self._start()

    def stop(self) -> None:
        """End it and remove its folder. Not in a forked child: it is not its pooler."""
        if os.getpid() == self._owner:
            self._process.kill()
            self._process.wait(TIMEOUT)
            shutil.rmtree(self.folder, ignore_errors=True)


@cache
def pgbouncer() -> Pgbouncer:
    """The pooler that the tests of this process share."""
    return Pgbouncer(postgres_server())
