"""URL scheme → store. The only file that names the stores, as strings: a driver is imported when its URL is opened."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, cast

from taskmq.clock import Clock
from taskmq.errors import ConfigError
from taskmq.extras import how_to_install
from taskmq.transport.base import Schema, Store
from taskmq.urls import check_url, scheme_of, without_secrets

_MYSQL = ("mysql", "mariadb", "mysql+mysqldb", "mariadb+mysqldb")
_REDIS = ("redis", "rediss", "unix", "valkey", "redis+sentinel", "rediss+sentinel")
BROKERS = ("amqp", "amqps")
SERVERS = ("http", "https")
"""Schemes of taskmq's own server, whose store needs credentials."""
_STORES = {
    "memory": "taskmq.transport.memory:open_url",
    "sqlite": "taskmq.transport.sql.sqlite.connection:open_url",
    "postgresql": "taskmq.transport.sql.postgresql.connection:open_url",
    **dict.fromkeys(_MYSQL, "taskmq.transport.sql.mysql.connection:open_url"),
    **dict.fromkeys(_REDIS, "taskmq.transport.redis.open:open_url"),
    **dict.fromkeys(BROKERS, "taskmq.transport.amqp.open:open_url"),
    **dict.fromkeys(SERVERS, "taskmq.client.store:open_url"),
}
_SCHEMAS = {
    "sqlite": "taskmq.transport.sql.sqlite.migrate:open_migrator",
    "postgresql": "taskmq.transport.sql.postgresql.migrate:open_migrator",
    **dict.fromkeys(_MYSQL, "taskmq.transport.sql.mysql.migrate:open_migrator"),
}
_EXTRAS = {
    **dict.fromkeys(_REDIS, "redis"),
    "postgresql": "postgres",
    **dict.fromkeys(_MYSQL, "mysql"),
    **dict.fromkeys(BROKERS, "amqp"),
    **dict.fromkeys(SERVERS, "client"),
}
"""Scheme → the extra of this distribution that brings the store's driver."""
ENTRY_POINTS = "taskmq.transports"


def open_store(url: str, *, namespace: str = "default", clock: Clock | None = None, credentials: Any = None) -> Store:
    """The store of this URL. ``clock`` overrides the store's clock, for tests; ``credentials``: for a server.

    Raises ConfigError for an unknown scheme, a malformed URL or a missing extra, TransportError when it cannot open.
    """
    scheme = scheme_of(url) if isinstance(url, str) else ""
    factory = _STORES.get(scheme) or _entry_point(scheme)
    if factory is None:
        known = ", ".join(f"{name}://" for name in sorted(_STORES) if "+mysqldb" not in name)
        raise ConfigError(f"no store for the URL {without_secrets(str(url))!r}: the scheme must be one of {known}")
    if scheme in _STORES:  # a third-party store defines its own URL syntax
        check_url(url)
    more = {"credentials": credentials} if scheme in SERVERS else {}
    return cast(Store, _imported(scheme, factory)(url, namespace=namespace, clock=clock, **more))


def open_schema(url: str, *plan: Callable[..., Any]) -> Schema:
    """The schema of the database of this URL, to be migrated. ``plan`` makes that of other tables than the store's.

    Raises ConfigError for a store that has none, a malformed URL or a missing extra.
    """
    scheme = scheme_of(url)
    factory = _SCHEMAS.get(scheme)
    if factory is None:
        known = ", ".join(f"{name}://" for name in sorted(_SCHEMAS) if "+" not in name)
        raise ConfigError(
            f"{without_secrets(url)!r} needs no migration: the store makes what it needs when it is opened; "
            f"only {known} is migrated"
        )
    check_url(url)
    return cast(Schema, _imported(scheme, factory)(url, *plan))


def open_broker_migrator(url: str, namespace: str) -> Any:
    """Return the ``AmqpMigrator`` of a namespace on RabbitMQ, or None if the URL names another store."""
    scheme = scheme_of(url)
    if scheme not in BROKERS:
        return None
    check_url(url)
    return _imported(scheme, "taskmq.transport.amqp.migrate:AmqpMigrator")(url, namespace)


def open_database(url: str) -> Any:
    """The database of this URL for tables of others: a ``taskmq.transport.sql.database.Database``."""
    return _imported(scheme_of(url), "taskmq.transport.sql.database:Database")(url)


def _imported(scheme: str, name: str) -> Callable[..., Any]:
    """A store's function; raises ConfigError when its extra is missing."""
    module, _, function = name.partition(":")
    try:
        return cast(Callable[..., Any], getattr(importlib.import_module(module), function))
    except ModuleNotFoundError as error:
        extra = _EXTRAS.get(scheme)
        if extra is None:
            raise
        raise ConfigError(
            f"the {scheme}:// store needs {error.name!r}, which is not installed: {how_to_install(extra)}"
        ) from error


def _entry_point(scheme: str) -> str | None:
    """A store that another distribution brings, through the entry-point group ``taskmq.transports``."""
    if not scheme:
        return None
    from importlib.metadata import entry_points

    for entry in entry_points(group=ENTRY_POINTS, name=scheme):
        return entry.value
    return None


__all__ = ["ENTRY_POINTS", "open_broker_migrator", "open_database", "open_schema", "open_store"]
