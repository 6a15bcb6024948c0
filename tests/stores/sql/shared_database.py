"""A database that several stores share."""

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import psycopg
import psycopg2
import pymysql

from taskmq import App, Config
from taskmq.errors import TransportUnavailable
from taskmq.handle import Handle
from taskmq.task import Ref
from tests.stores.sql.blocking_asyncpg import BlockingAsyncpg
from tests.stores.sql.helpers import work_off
from tests.stores.sql.server_faults import FaultableServer, shared_server
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server

AGAIN = "run that transaction again"
BASE_LEVELS = {
    "mariadb": (),  # REPEATABLE READ
    "mariadb, snapshot isolation": ("SET SESSION innodb_snapshot_isolation=ON",),
    "mariadb, serializable": ("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE",),
    "postgresql": (),  # READ COMMITTED
    "postgresql, repeatable read": ("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ",),
    "postgresql, serializable": ("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",),
}


class SharedDatabase:
    """A store, and users' connections to its database at one level."""

    def __init__(self, level: str) -> None:
        self.level, self.settings = level, BASE_LEVELS[re.sub(", (psycopg2|asyncpg)", "", level)]
        self.kind = level.partition(",")[0]
        self.side: FaultableServer = shared_server(self.kind)
        self.schema_name = self.side.new_location()
        self.app = App(Config(url=self.side.url(self.schema_name)))
        self.store = self.app.store
        self.send = self.ref("q")
        self.send.enqueue()
        work_off(self.store)

    def ref(self, queue: str, handler: str = "h") -> Ref:
        return self.app.ref(handler, queue=queue)

    def _connect(self) -> Any:
        if self.kind == "mariadb":
            return pymysql.connect(unix_socket=mariadb_server().socket, user="root", database=self.schema_name)
        if "asyncpg" in self.level:
            return BlockingAsyncpg(postgres_server(), self.schema_name)
        driver = psycopg2 if "psycopg2" in self.level else psycopg
        return driver.connect(postgres_server().dsn(), options=f"-csearch_path={self.schema_name}")

    @contextmanager
    def user(self) -> Iterator[Any]:
        """A transaction that has read something."""
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            for statement in self.settings:
                cursor.execute(statement)
            connection.commit()
            cursor.execute("SELECT count(*) FROM taskmq_schema")
            cursor.fetchall()
            yield connection

    def transact(self, work: Callable[[Any], Handle[Any]]) -> Handle[Any]:
        """What users do: a transaction, and once more if they are told to."""
        try:
            with self.user() as connection:
                done = work(connection)
                connection.commit()
                return done
        except TransportUnavailable as error:
            if AGAIN not in str(error):
                raise
        with self.user() as connection:
            done = work(connection)
            connection.commit()
            return done
