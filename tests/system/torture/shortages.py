"""Make a server short of connections or of memory."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from uuid import uuid4

import pymysql
from redis import Redis

from tests.support.mariadb_server import MariadbServer
from tests.support.sql_servers import PostgresServer

Limited = tuple[str, Callable[[], object]]
"""A URL that gets only one connection, and a function that closes that connection at the server."""


@contextmanager
def one_postgresql_connection(server: PostgresServer, schema: str) -> Iterator[Limited]:
    role = f"limited_{uuid4().hex[:8]}"
    server.execute(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 1 IN ROLE pg_read_all_data, pg_write_all_data")
    statement = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename='{role}'"
    yield server.url(schema).replace("postgres@", f"{role}@"), lambda: server.execute(statement)


@contextmanager
def one_mariadb_connection(server: MariadbServer, database: str) -> Iterator[Limited]:
    user = f"limited_{uuid4().hex[:8]}"
    server.execute(f"CREATE USER {user}@localhost WITH MAX_USER_CONNECTIONS 1")
    server.execute(f"GRANT ALL ON {database}.* TO {user}@localhost")

    def cut_connections() -> None:
        for (session_id,) in server.execute(f"SELECT id FROM information_schema.processlist WHERE user='{user}'"):
            with suppress(pymysql.Error):  # the session has ended meanwhile
                server.execute(f"KILL {session_id}")

    yield server.url(database, user=user), cut_connections


@contextmanager
def one_redis_connection(socket: str, url: str) -> Iterator[Limited]:
    """Allow one client more than the server has now."""
    with Redis(unix_socket_path=socket, single_connection_client=True) as admin:
        client_ids = {client["id"] for client in admin.client_list()}
        admin.config_set("maxclients", len(client_ids) + 1)

        def cut_connections() -> None:
            for client_id in {client["id"] for client in admin.client_list()} - client_ids:
                admin.client_kill_filter(_id=client_id)

        yield url, cut_connections
        admin.config_set("maxclients", 1000)


def fill_memory(ports: Sequence[int]) -> None:
    """Lower ``maxmemory`` so far that these servers stay full."""
    for port in ports:
        with Redis(host="127.0.0.1", port=port) as admin:
            admin.config_set("maxmemory", 1)
