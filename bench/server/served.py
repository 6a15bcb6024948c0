"""Run a server in a separate process, on a new database."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from sqlalchemy import Connection

from bench.support.stores import NAMES, new_url
from taskmq._server.database import tenants
from taskmq._server.database.engine import Database
from taskmq._server.permissions import BOOTSTRAP, WORKER, Grant
from taskmq._server.stores import Stores
from taskmq._stores.common.server_store import ServingStore
from taskmq.client import Client

APPLICATION, ENVIRONMENT, QUEUE = "a", "e", "initial"
"""In these benchmarks, a namespace has the name of its application."""
PLACE = (
    *("--application", APPLICATION, "--namespace", APPLICATION),
    *("--environment", ENVIRONMENT, "--queue", QUEUE),
)
SERVER = ("-m", "taskmq", "server", "--http-addr", "127.0.0.1:0")


@dataclass
class Served:
    """A running server: its database, its address, and the credentials of one environment."""

    name: str
    url: str
    database: str
    process: subprocess.Popen[str]
    credentials: Path
    stores: Stores

    @property
    def token(self) -> str:
        """The bearer token."""
        return str(json.loads(self.credentials.read_text())["token"])

    def new_token(self, application: str = APPLICATION) -> str:
        """Create another token. Several tokens or applications avoid the limits that apply to each one."""
        return self.new_tokens([application])[0]

    def new_tokens(self, applications: Iterable[str]) -> list[str]:
        """Return a token for each application, creating missing applications with one queue."""
        grants = [Grant(scope) for scope in (*BOOTSTRAP, *WORKER)]

        def create_application(connection: Connection, name: str) -> str:
            environment_id = tenants.make_scope(connection, name, name, ENVIRONMENT).environment_id
            tenants.make_queue(connection, environment_id, QUEUE)
            return tenants.make_token(connection, environment_id, "bench", grants, None).token

        with closing(Database(self.database)) as database, database.write() as connection:
            return [create_application(connection, name) for name in applications]

    @property
    def environment(self) -> str:
        """The environment's id, which is its store's namespace."""
        with closing(Database(self.database)) as database, database.read() as connection:
            scope = tenants.find_scope(connection, APPLICATION, APPLICATION, ENVIRONMENT)
        assert scope is not None
        return scope.environment_id

    @contextmanager
    def another(self, arguments: Sequence[str] = SERVER, **variables: str) -> Iterator[Served]:
        """Start another server on the same database, with these arguments for Python and environment variables."""
        with _node(self.database, arguments, variables) as (process, url):
            yield replace(self, process=process, url=url)

    def client(self) -> Client:
        """Return a client for this server."""
        return Client(self.url, str(self.credentials), timeout=60)

    def store(self) -> ServingStore:
        """Open the library on the same tables, in another namespace, as the baseline."""
        return self.stores.of("library")


@contextmanager
def served(store: str) -> Iterator[Served]:
    """Start a server with default settings, on SQLite or on a local PostgreSQL."""
    database = new_url(store)
    with tempfile.TemporaryDirectory() as folder:
        env = {**os.environ, "TASKMQ_DATABASE_URL": database}
        taskmq = [sys.executable, "-m", "taskmq"]
        subprocess.run([*taskmq, "migrate", "up"], env=env, check=True, capture_output=True)
        credentials = Path(folder) / "c.json"
        bootstrap = [*taskmq, "admin", "bootstrap", *PLACE, "--worker-access", "--output", str(credentials)]
        subprocess.run(bootstrap, env=env, check=True, capture_output=True)
        stores = Stores(database)
        with closing(stores), _node(database, SERVER, {}) as (process, url):
            yield Served(NAMES[store], url, database, process, credentials, stores)


@contextmanager
def _node(
    database: str, arguments: Sequence[str], variables: Mapping[str, str]
) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start a server, and yield its process and URL."""
    env = {**os.environ, **variables, "TASKMQ_DATABASE_URL": database}
    process = subprocess.Popen([sys.executable, *arguments], env=env, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    try:
        yield process, process.stdout.readline().strip().partition("=")[2]
    finally:
        process.terminate()
        process.wait(20)
        process.stdout.close()
