"""Helpers for Redis and Valkey tests: dedicated servers, an admin connection and a few operations."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import redis

from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._model.queue import Limit, Partition, QueueConfig, Rate
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store, WorkerInfo
from taskmq.outcome import Ack, Dead, Outcome, Retry
from tests.support.servers import RedisServer, openssl

HOUR = 3_600_000_000


def documented_rules() -> list[str]:
    """What the page on Redis lets a user do who is for taskmq alone."""
    page = (Path(__file__).parents[3] / "docs/operation/redis.md").read_text()
    (rules,) = (line.split()[5:] for line in page.splitlines() if line.strip().startswith("ACL SETUSER app"))
    return rules


def message(
    queue: str = "q", partition: str | None = None, size: int = 0, weight: int | None = None, **fields: Any
) -> Message:
    body = encode(Envelope(headers={"x": "x" * size}))
    part = Partition(partition, weight=weight) if partition else None
    return Message(id=new_id(), queue=queue, handler="h", body=body, partition=part, **fields)


def enqueue(store: Store, count: int = 1, **options: Any) -> list[Message]:
    messages = [message(**options) for _ in range(count)]
    store.enqueue(Enqueue(messages=messages))
    return messages


def work_off(store: Store, *queues: str) -> list[str]:
    """Claim and acknowledge until nothing is left; the ids in that order."""
    done: list[str] = []
    while deliveries := store.claim(Claim(queues=queues or ("q",), limit=10, worker="w")).deliveries:
        assert all(store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])))
        done += [delivery.id for delivery in deliveries]
    return done


def everything(store: Store) -> None:
    """Something of all that a store can hold: lines, leases, blocks, limits, keys, dead letters, a lock, a worker."""
    store.configure_queues({"q": QueueConfig(rate=Rate(count=100, per=1.0), on_dead="hold")})
    enqueue(store, 2, partition="!x")
    enqueue(store, 1, partition="p", weight=3, key="k", limit=Limit("u", 1))
    enqueue(store, 2, limit=Limit("u", 1))
    enqueue(store, 1, run_after=Moment(HOUR, True))
    claimed = store.claim(Claim(queues=["q"], limit=9, worker="w")).deliveries
    outcomes: tuple[Outcome, ...] = (Retry(HOUR, error="E"), Dead("failed"))
    store.settle(Settle(items=[Settlement(d, outcome) for d, outcome in zip(claimed, outcomes, strict=False)]))
    enqueue(store, 2)
    store.claim(Claim(queues=["q"], limit=1, worker="w"))
    store.lock("lock", "me", HOUR)
    worker = WorkerInfo(id="w", host="h", pid=7, queues=["q"], pool="threads", concurrency=1, version="0", started_at=0)
    store.heartbeat(worker, HOUR)


@contextlib.contextmanager
def own_server(
    *options: str,
) -> Iterator[RedisServer]:
    """Start a dedicated server with custom settings for one test."""
    server = RedisServer(*options)
    try:
        yield server
    finally:
        server.stop()


def admin(server: RedisServer, *command: str) -> Any:
    """The reply to an administrator's command."""
    connect: Any = redis.UnixDomainSocketConnection
    connection = connect(path=server.socket, protocol=2)
    try:
        connection.send_command(*command)
        return connection.read_response()
    finally:
        connection.disconnect()


def blocked_clients(store: Any) -> set[bytes]:
    """Return the ids of the blocked connections on the server that has the store's wake lists."""
    clients = store._runner.server_of(store._wakeup.list_of("q")).command("CLIENT", "LIST")
    return {line.split()[0] for line in clients.splitlines() if re.search(rb" flags=\w*b", line)}


def idle_worker_count(server: RedisServer) -> int:
    """Return the number of waits that have lasted longer than those of a worker without ``idle_poll``."""
    idle_times = re.findall(rb" idle=(\d+) flags=\w*b", admin(server, "CLIENT", "LIST"))
    return sum(int(seconds) > 2 for seconds in idle_times)


def certificates(folder: Path, *, has_key_usage: bool = True) -> dict[str, Path]:
    """An authority, and a server's certificate for 127.0.0.1 that it has signed."""
    paths = {name: folder / name for name in ("ca.key", "ca.crt", "server.key", "server.csr", "server.crt", "names")}
    paths["names"].write_text("subjectAltName=IP:127.0.0.1\n")
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    for arguments in (
        (
            *("req", "-x509", *key, "-days", "2", "-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt"),
            *(("-addext", "keyUsage=critical,keyCertSign") if has_key_usage else ()),
        ),
        ("req", *key, "-subj", "/CN=server", "-keyout", "server.key", "-out", "server.csr"),
        (
            *("x509", "-req", "-in", "server.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial"),
            *("-days", "2", "-extfile", "names", "-out", "server.crt"),
        ),
    ):
        openssl(folder, *arguments)
    return paths
