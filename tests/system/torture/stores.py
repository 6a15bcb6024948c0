"""The stores under torture, each in a separate location where faults can be injected.

The servers are real and durable: Redis and Valkey use ``appendfsync always``, and the databases their defaults. A proxy
is placed in front where responses must be lost or another server must take over.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

from redis.crc import key_slot

from taskmq._stores.amqp.inspect import MIN_RECOMMENDED_VERSION
from taskmq.client import Client
from tests.stores.redis.helpers import certificates
from tests.stores.redis.sentinels import Watched
from tests.support.guarded import GuardedProcess, freeze
from tests.support.mariadb_server import MariadbServer, mariadb_server
from tests.support.pgbouncer import Pgbouncer
from tests.support.rabbitmq_server import Alarm, RabbitServer
from tests.support.redis_cluster import Node, RedisCluster
from tests.support.servers import RedisServer, free_port
from tests.support.sql_servers import PostgresServer, postgres_server
from tests.system.torture import followers, shortages
from tests.system.torture.proxy import Proxy

LEASE = 5.0
"""Seconds. The shortest that ``taskmq doctor`` does not warn of: a busy machine must not end it."""
OUTAGE = 0.5
"""Seconds for which a killed server is away."""
COMMON_POLICY = {"max-length": 100_000, "delivery-limit": 20, "message-ttl": 86_400_000, "expires": 86_400_000}
KEEPING = ("--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0")


@dataclass
class Restart:
    """The means to kill a server and to start it again. Call it for a short outage."""

    kill: Callable[[], object]
    start: Callable[[], object]

    def __call__(self) -> None:
        with self.down():
            time.sleep(OUTAGE)

    @contextmanager
    def down(self) -> Iterator[None]:
        """Keep the server down during the block."""
        self.kill()
        try:
            yield
        finally:
            self.start()


@dataclass
class Place:
    """The location of a run's tasks. Faults that the store does not support are None.

    ``restart``  kills the server and starts it again   ``proxies``  the proxies in front of it
    ``promote``  lets another server take over          ``stall``    stops the server (True), or resumes it
    ``alarm``    raises (True) or clears a resource alarm
    ``limit_connections``, ``fill_memory``  cause a shortage (shortages.py)
    ``read_only``  gives the URL of an ordinary user, and a function that makes the server read-only
    ``worker``   the module that runs its tasks    ``version``  of the handlers that it names
    ``credentials``  the file with a server's token     ``nodes``    the nodes of a RabbitMQ cluster
    """

    url: str
    restart: Restart | None = None
    restart_replica: Callable[[], object] | None = field(default=None, kw_only=True)
    promote: Callable[[], None] | None = None
    stall: Callable[[bool], None] | None = None
    alarm: Callable[[Alarm, bool], None] | None = None
    limit_connections: Callable[[], AbstractContextManager[shortages.Limited]] | None = None
    fill_memory: Callable[[], None] | None = None
    read_only: Callable[[], AbstractContextManager[tuple[str, Callable[[bool], object]]]] | None = None
    worker: str = "worker"
    version: str = ""
    credentials: str | None = None
    proxies: list[Proxy] = field(default_factory=list)
    nodes: list[RabbitServer] = field(default_factory=list)
    delays: bool = True
    """Whether to enqueue delayed tasks. RabbitMQ before 3.12 can hold them back while a node is down."""

    def lead_through(self, proxy: Proxy, url: str) -> None:
        """Route all clients through this proxy and URL."""
        self.proxies, self.url = [proxy], url


@contextmanager
def sqlite(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """A file."""
    yield Place(f"sqlite:///{folder}/tasks.db")


@contextmanager
def postgresql(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Use a schema on the shared server, or a dedicated server with a standby for a failover."""
    with ExitStack() as stack:
        server = PostgresServer() if "failover" in faults else postgres_server()
        schema = server.place(str(folder))
        place = Place(server.url(schema), Restart(partial(server.halt, crash=True), server.start))
        place.limit_connections = partial(shortages.one_postgresql_connection, server, schema)
        if _behind_proxy(faults):
            proxy = stack.enter_context(closing(Proxy(f"{server.folder}/.s.PGSQL.5432")))
            search = f"options=-csearch_path%3D{schema}"
            place.lead_through(proxy, f"postgresql://postgres@127.0.0.1:{proxy.port}/postgres?{search}")
        if "failover" in faults:
            stack.callback(server.stop)
            place.promote = stack.enter_context(followers.postgresql(server, proxy))
        yield place


@contextmanager
def behind_pgbouncer(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Use a schema on a dedicated PostgreSQL server, through PgBouncer in transaction mode."""
    with ExitStack() as stack:
        server = PostgresServer()
        stack.callback(server.stop)
        schema = server.place(str(folder))
        pooler = Pgbouncer(server)
        stack.callback(pooler.stop)
        yield Place(pooler.url(schema), Restart(partial(server.halt, crash=True), server.start))


@contextmanager
def mariadb(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Use a database on the shared server, or a dedicated server with a replica for a failover."""
    with ExitStack() as stack:
        port = free_port()
        if "failover" in faults:
            server = MariadbServer(*followers.SEMI_SYNCHRONOUS, "--server-id=1", f"--port={port}")
        else:
            server = mariadb_server()
        database = server.place(str(folder))
        place = Place(server.url(database), Restart(partial(server.halt, crash=True), server.start))
        place.limit_connections = partial(shortages.one_mariadb_connection, server, database)
        place.read_only = partial(_mariadb_read_only, server, database)
        if _behind_proxy(faults):
            proxy = stack.enter_context(closing(Proxy(server.socket)))
            place.lead_through(proxy, f"mariadb://root@127.0.0.1:{proxy.port}/{database}")
        if "failover" in faults:
            stack.callback(server.stop)
            place.promote = stack.enter_context(followers.mariadb(server, port, proxy))
        yield place


@contextmanager
def _mariadb_read_only(server: MariadbServer, database: str) -> Iterator[tuple[str, Callable[[bool], object]]]:
    user = f"shop_{uuid4().hex[:8]}"
    server.execute(f"CREATE USER {user}@localhost")
    server.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {database}.* TO {user}@localhost")
    try:
        yield server.url(database, user=user), lambda is_on: server.execute(f"SET GLOBAL read_only={is_on:d}")
    finally:
        server.execute("SET GLOBAL read_only=0")


@contextmanager
def redis_with_tls(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Use a dedicated server, which cannot tell a client why it refuses a connection."""
    paths, port = certificates(folder), free_port()
    files = "--tls-cert-file", str(paths["server.crt"]), "--tls-key-file", str(paths["server.key"])
    server = RedisServer(*KEEPING, "--tls-port", str(port), "--tls-auth-clients", "no", "--bind", "127.0.0.1", *files)
    try:
        url = f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={paths['ca.crt']}"
        yield Place(url, limit_connections=partial(shortages.one_redis_connection, server.socket, url))
    finally:
        server.stop()


@contextmanager
def redis_with_sentinels(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Use a primary with three sentinels, and with two replicas unless one is restarted."""
    watched = Watched(1 if "failover-after-restart" in faults else 2, 3)
    try:
        yield Place(watched.url(), promote=watched.fail_over, restart_replica=watched.restart_replica)
    finally:
        watched.stop()


@contextmanager
def redis(folder: Path, faults: Sequence[str], **options: str) -> Iterator[Place]:
    """Use a dedicated server."""
    with ExitStack() as stack:
        port = free_port()
        server = RedisServer(*KEEPING, "--port", str(port))
        stack.callback(server.stop)
        place = Place(server.url(**options), Restart(server.kill, server.start))
        place.limit_connections = partial(shortages.one_redis_connection, server.socket, place.url)
        place.fill_memory = partial(shortages.fill_memory, [port])
        if _behind_proxy(faults):
            proxy = stack.enter_context(closing(Proxy(server.socket)))
            query = "".join(f"&{name}={value}" for name, value in options.items())
            place.lead_through(proxy, f"redis://127.0.0.1:{proxy.port}/0?prefix=taskmq:{query}")
        if "failover" in faults:
            place.promote = stack.enter_context(followers.redis_server(server, port, proxy, *KEEPING))
        yield place


@contextmanager
def _cluster_for_takeover(replica_count: int) -> Iterator[Place]:
    """Use one master with replicas, and clients with default settings."""
    cluster = RedisCluster(1, replica_count, None, "--repl-diskless-sync-delay", "0", "--cluster-node-timeout", "30000")
    try:
        master, replica = cluster.nodes[:2]
        promote, restart = partial(followers.take_over, master, replica), partial(followers.restart, cluster, replica)
        yield Place(cluster.url(), promote=promote, restart_replica=restart)
    finally:
        cluster.stop()


@contextmanager
def redis_cluster(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Three masters; for a failover each with a replica, and clients that wait for it."""
    if {"planned-failover", "failover-after-restart"} & set(faults):
        with _cluster_for_takeover(2 if "planned-failover" in faults else 1) as place:
            yield place
        return
    replicas = int("failover" in faults)
    with ExitStack() as stack:
        cluster = RedisCluster(3, replicas, None, *KEEPING)
        stack.callback(cluster.stop)
        victim = cluster.node_of(key_slot(b"orders"))
        place = Place(cluster.url(min_replicas=replicas), Restart(victim.kill, victim.start))
        place.fill_memory = partial(shortages.fill_memory, [node.port for node in cluster.nodes])
        if _behind_proxy(faults) and not replicas:
            place.proxies = [stack.enter_context(closing(_announced(node))) for node in cluster.nodes]
            hosts = ",".join(f"127.0.0.1:{proxy.port}" for proxy in place.proxies)
            place.url = f"redis://{hosts}/0?cluster=1&prefix=taskmq:"
        if replicas:
            place.promote = partial(followers.lose_master, cluster, victim)
        yield place


@contextmanager
def behind_server(folder: Path, faults: Sequence[str], worker: str = "worker", version: str = "") -> Iterator[Place]:
    """``taskmq server`` on a file."""
    server_folder, port = folder / "server", free_port()
    server_folder.mkdir()
    url, credentials = f"http://127.0.0.1:{port}", str(server_folder / "credentials.json")
    environment = {**os.environ, "TASKMQ_DATABASE_URL": f"sqlite:///{server_folder}/server.db"}
    scope = ("--application", "a", "--namespace", "n", "--environment", "e", "--queue", "orders", "--worker-access")
    for arguments in (("migrate", "up"), ("admin", "bootstrap", *scope, "--output", credentials)):
        subprocess.run([sys.executable, "-m", "taskmq", *arguments], env=environment, check=True, capture_output=True)
    command = [sys.executable, "-m", "taskmq", "server", "--http-addr", url.removeprefix("http://")]
    processes: list[GuardedProcess] = []

    def start() -> None:
        with (server_folder / "log").open("ab") as log:
            processes.append(
                GuardedProcess(command, str(server_folder), env=environment, stdout=subprocess.PIPE, stderr=log)
            )
        stdout = processes[-1].stdout
        assert stdout is not None
        with stdout:
            assert stdout.readline().startswith(b"listening="), f"no server: see {server_folder}/log"

    def kill() -> None:
        processes[-1].kill()
        processes[-1].wait()

    def stall(frozen: bool) -> None:
        freeze(processes[-1], frozen)

    with ExitStack() as stack:
        start()
        stack.callback(kill)
        place = Place(url, Restart(kill, start), stall=stall, worker=worker, version=version)
        place.credentials = credentials
        with Client(url, credentials) as api:
            api.update_queue(next(iter(api.list_queues())).queue_id, lease=LEASE)
            api.create_queue("plain", lease=LEASE)
        if _behind_proxy(faults):
            proxy = stack.enter_context(closing(Proxy(("127.0.0.1", port))))
            place.lead_through(proxy, f"http://127.0.0.1:{proxy.port}")
        yield place


@contextmanager
def rabbitmq(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Use a dedicated broker with a state database, so that keys deduplicate repeated enqueues."""
    state = f"sqlite:///{folder}/state.db"
    if "clock" in faults:  # processes with different clocks are on different machines, and cannot share a file
        state = postgres_server().url(postgres_server().place(str(folder)))
    server = RabbitServer()
    try:
        proxy = Proxy(("127.0.0.1", server.port)) if _behind_proxy(faults) else None
        url = server.url(heartbeat="2", state=state)
        place = Place(url, Restart(server.kill, server.start), stall=server.freeze, alarm=server.alarm)
        if proxy is not None:
            place.lead_through(proxy, url.replace(str(server.port), str(proxy.port)))
        yield place
        if proxy is not None:
            proxy.close()
    finally:
        server.stop()


@contextmanager
def rabbitmq_cluster(folder: Path, faults: Sequence[str]) -> Iterator[Place]:
    """Start three nodes with common policies, and connect as a user who has only the documented permissions."""
    nodes: list[RabbitServer] = []
    with ExitStack() as stack:
        for _ in range(3):
            nodes.append(RabbitServer(nodes, {".*": COMMON_POLICY}))
            stack.callback(nodes[-1].stop)
        url = nodes[-1].url(heartbeat="5", state=f"sqlite:///{folder}/state.db")
        version = tuple(map(int, nodes[0].control("version").split(".")[:2]))
        yield Place(url, nodes=nodes, delays=version >= MIN_RECOMMENDED_VERSION)


def _announced(node: Node) -> Proxy:
    """A proxy that the cluster names to clients as this node's address."""
    proxy = Proxy(("127.0.0.1", node.port))
    node.client.config_set("cluster-announce-port", proxy.port)
    return proxy


def _behind_proxy(faults: Sequence[str]) -> bool:
    return not {"answers", "silence", "failover"}.isdisjoint(faults)


PLACES: dict[str, Any] = {
    "sqlite": sqlite,
    "postgresql": postgresql,
    "pgbouncer": behind_pgbouncer,
    "mariadb": mariadb,
    "redis": redis,
    "redis-nolua": partial(redis, lua="off"),
    "redis-tls": redis_with_tls,
    "redis-sentinel": redis_with_sentinels,
    "redis-cluster": redis_cluster,
    "server": behind_server,
    "websocket": partial(behind_server, worker="socket_worker", version="v1"),
    "rabbitmq": rabbitmq,
    "rabbitmq-cluster": rabbitmq_cluster,
}
"""By name: ``(folder, faults)`` → a context manager with the Place."""

IMPOSSIBLE: dict[str, tuple[str, ...]] = {
    "sqlite": ("restart", "failover", "answers", "silence", "clock"),
    "pgbouncer": ("failover", "answers", "silence", "clock"),
    "server": ("failover",),
    "websocket": ("failover",),
    "rabbitmq": ("failover",),
    "rabbitmq-cluster": ("restart", "failover", "answers", "silence", "clock"),
}
"""The faults that do not apply to a store. A file has no server, and its clock is the machine's (guarantees.md).
A taskmq server has its own database, and a load balancer chooses between servers (server-operation.md)."""
_DIRECT_STORES = ("sqlite", "postgresql", "mariadb", "redis", "redis-nolua", "redis-cluster")
ONLY = {
    "stall": ("server", "websocket", "rabbitmq"),
    "transactions": ("postgresql", "mariadb"),
    "memory": ("rabbitmq",),
    "disk": ("rabbitmq",),
    "kill-node": ("rabbitmq-cluster",),
    "rolling-restart": ("rabbitmq-cluster",),
    "data-loss": _DIRECT_STORES,
    "long-outage": (*_DIRECT_STORES, "server"),
    "crashing-task": (*_DIRECT_STORES, "server", "rabbitmq"),
    "rejected-outcome": ("postgresql", "mariadb", "redis"),
    "few-connections": ("postgresql", "mariadb", "redis", "redis-tls"),
    "open-transaction": ("postgresql", "mariadb"),
    "read-only": ("mariadb",),
    "planned-failover": ("redis-sentinel", "redis-cluster"),
    "failover-after-restart": ("redis-sentinel", "redis-cluster"),
    "full-memory": ("redis", "redis-cluster"),
    "inbox": (*_DIRECT_STORES, "pgbouncer"),
    "missing-code": (*_DIRECT_STORES, "server", "rabbitmq"),
}
"""Faults that some stores alone are made to suffer."""


def suffers(store: str, fault: str) -> bool:
    """Whether this can happen to this store."""
    general_stores = PLACES.keys() - {"redis-tls", "redis-sentinel"}
    return fault not in IMPOSSIBLE.get(store, ()) and store in ONLY.get(fault, general_stores)
