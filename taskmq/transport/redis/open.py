"""Open the store for a Redis URL: a single server or a cluster, with or without server-side scripts."""

from __future__ import annotations

from taskmq._utils.clock import Clock
from taskmq.transport.redis.client.cluster import Cluster
from taskmq.transport.redis.client.connection import Server
from taskmq.transport.redis.client.local_lua import ClusterInProcess, InProcess
from taskmq.transport.redis.client.runner import OnServer
from taskmq.transport.redis.client.settings import Settings
from taskmq.transport.redis.cluster.transport import RedisClusterTransport
from taskmq.transport.redis.transport import RedisTransport


def open_url(url: str, *, namespace: str = "default", clock: Clock | None = None) -> RedisTransport:
    """Open the store at a Redis or Valkey URL (see client/settings.py)."""
    settings = Settings(url)
    settings.reject_braces("namespace", namespace)
    if settings.cluster:
        cluster = Cluster(settings) if settings.lua else ClusterInProcess(settings)
        return RedisClusterTransport(cluster, namespace, clock)
    server = Server(settings)
    return RedisTransport(OnServer(server) if settings.lua else InProcess(server), namespace, clock)
