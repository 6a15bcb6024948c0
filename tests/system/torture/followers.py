"""Standby servers that take over with everything that the primary acknowledged.

Each context manager yields a function that promotes the standby and points the proxy at it. Replication is synchronous,
as it must be where nothing may be lost.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import redis

from tests.support.mariadb_server import MariadbServer
from tests.support.redis_cluster import Node, RedisCluster, wait_until
from tests.support.servers import RedisServer, free_port
from tests.support.sql_servers import PostgresServer
from tests.system.torture.proxy import Proxy

TakeOver = Callable[[], None]
SEMI_SYNCHRONOUS = (
    *("--log-bin", "--log-slave-updates", "--skip-networking=0", "--bind-address=127.0.0.1"),
    *("--rpl-semi-sync-master-wait-point=AFTER_SYNC", "--rpl-semi-sync-master-timeout=60000"),
)
"""The settings that a MariaDB primary needs in addition to a port and a server id."""


@contextmanager
def postgresql(first: PostgresServer, proxy: Proxy) -> Iterator[TakeOver]:
    """A synchronous standby; it is promoted when the primary has been killed."""
    second = PostgresServer(follows=first)
    first.execute("ALTER SYSTEM SET synchronous_standby_names='*'")
    first.execute("SELECT pg_reload_conf()")
    following = "SELECT 1 FROM pg_stat_replication WHERE sync_state='sync'"
    wait_until(lambda: first.execute(following), "the standby does not follow")

    def take_over() -> None:
        first.halt(crash=True)
        second.execute("SELECT pg_promote()")
        proxy.target = f"{second.folder}/.s.PGSQL.5432"

    try:
        yield take_over
    finally:
        second.stop()


@contextmanager
def mariadb(first: MariadbServer, port: int, proxy: Proxy) -> Iterator[TakeOver]:
    """A semi-synchronous replica; it takes over when the primary has been killed and all is applied."""
    second = MariadbServer(
        *SEMI_SYNCHRONOUS, "--server-id=2", f"--port={free_port()}", "--rpl-semi-sync-slave-enabled=1"
    )
    second.execute(
        f"CHANGE MASTER TO master_host='127.0.0.1', master_port={port}, master_user='root', master_use_gtid=slave_pos"
    )
    second.execute("START SLAVE")
    first.execute("SET GLOBAL rpl_semi_sync_master_enabled=1")
    following = "SHOW STATUS LIKE 'Rpl_semi_sync_master_clients'"
    wait_until(lambda: first.execute(following)[0][1] == "1", "the replica does not follow")

    def take_over() -> None:
        first.halt(crash=True)
        second.execute("STOP SLAVE IO_THREAD")
        received = second.execute("SELECT @@gtid_binlog_pos")[0][0]
        second.execute(f"SELECT master_gtid_wait('{received}', 30)")
        second.execute("STOP SLAVE")
        second.execute("RESET SLAVE ALL")
        proxy.target = second.socket

    try:
        yield take_over
    finally:
        second.stop()


@contextmanager
def redis_server(first: RedisServer, port: int, proxy: Proxy, *options: str) -> Iterator[TakeOver]:
    """A replica; Redis lets it catch up before they change places (``FAILOVER``), as for a service's maintenance.

    Who is connected to the old primary stays so, and finds that it only reads from then on.
    """
    own = free_port()
    second = RedisServer(*options, "--port", str(own), "--replicaof", f"127.0.0.1 {port}")
    with (
        closing(redis.Redis(unix_socket_path=first.socket)) as old,
        closing(redis.Redis(unix_socket_path=second.socket)) as new,
    ):

        def take_over() -> None:
            old.execute_command("FAILOVER", "TO", "127.0.0.1", own, "TIMEOUT", 10_000)  # type: ignore[no-untyped-call]
            wait_until(lambda: new.info("replication")["role"] == "master", "the replica does not take over")
            proxy.target = second.socket

        try:
            following = "master_link_status"
            wait_until(lambda: new.info("replication").get(following) == "up", "the replica does not follow")
            yield take_over
        finally:
            second.stop()


def lose_master(cluster: RedisCluster, victim: Node) -> None:
    """Kill a master, and wait until its replica has taken over and has a replica again: the one that was killed."""
    replica = next(node for node in cluster.nodes if node.info("replication").get("master_port") == victim.port)
    victim.kill()
    wait_until(lambda: replica.info("replication")["role"] == "master", "the replica does not take over")
    victim.start()
    wait_until(lambda: victim.info("replication")["role"] == "slave" and cluster.ready(), "the node does not come back")


def restart(cluster: RedisCluster, replica: Node) -> None:
    """Stop a replica for two seconds, and wait until it is in sync again."""
    replica.kill()
    time.sleep(2)
    replica.start()
    wait_until(cluster.ready, "the replica does not come back")


def take_over(master: Node, replica: Node) -> None:
    """Promote a replica that is slightly behind, without its master's consent."""
    pipeline = replica.client.pipeline(transaction=False)
    replica.client.execute_command("CLIENT PAUSE", 30_000, "WRITE")
    time.sleep(0.3)
    pipeline.execute_command("CLUSTER FAILOVER", "TAKEOVER").execute_command("CLIENT UNPAUSE").execute()
    wait_until(lambda: master.info("replication")["role"] == "slave", "the replica does not take over")
