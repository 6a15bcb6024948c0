"""Find the current primary through Redis Sentinel.

The sentinels are queried for every new connection, because an earlier reply is invalid after a failover. When one
connection fails, all are replaced, so they reach the new primary as soon as the sentinels name it. The sentinel that
responded last is queried first. A sentinel that names a replica has not seen the failover yet, so another is tried next
time.

Timeouts are shorter than without sentinels, because an unresponsive server may have been replaced (settings.py).
"""

from __future__ import annotations

from typing import Any

from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, NoPermissionError, RedisError
from redis.retry import Retry

from taskmq.errors import ConfigError, TransportError, TransportUnavailable
from taskmq.transport.connections.reconnect import RecoverableConfigError, ServerUnreachable
from taskmq.transport.redis.client.errors import error_for
from taskmq.transport.redis.client.pipeline import exchange
from taskmq.transport.redis.client.settings import Address, Settings


class Sentinels:
    """The sentinels of a URL."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._addresses = settings.nodes
        self._has_responded = False

    def primary(self) -> Address:
        """Return the primary's address.

        Raises ServerUnreachable if no sentinel responds, TransportUnavailable if none has ever responded, and
        ConfigError if they reject this client or do not know the name.
        """
        failures: list[Exception] = []
        other_names: list[str] | None = None
        for address in self._addresses:
            try:
                primary_address, other_names = self._ask(address)
            except (ConfigError, TransportError) as error:
                failures.append(error)
                continue
            self._has_responded = True
            if primary_address is not None:
                self._addresses = [address, *(other for other in self._addresses if other != address)]
                return primary_address
        redacted_url = self._settings.redacted_url
        if other_names is not None:
            name_list = ", ".join(map(repr, other_names)) or "none at all"
            raise RecoverableConfigError(
                f"{redacted_url}: the sentinels know no master {self._settings.primary!r}; they know {name_list}"
            )
        for failure in failures:
            if isinstance(failure, ConfigError):
                raise failure
        kind = ServerUnreachable if self._has_responded else TransportUnavailable
        raise kind(f"{redacted_url}: no sentinel answers: {'; '.join(map(str, failures))}")

    def doubt(self) -> None:
        """Try another sentinel first next time, because the last one was wrong."""
        self._addresses = [*self._addresses[1:], *self._addresses[:1]]

    def faults(self) -> list[str]:
        """Return a description of each sentinel that cannot name the primary."""
        descriptions: list[str] = []
        for address in self._addresses:
            try:
                if self._ask(address)[0] is None:
                    descriptions.append(
                        f"the sentinel {address[0]}:{address[1]} does not know {self._settings.primary!r}"
                    )
            except (ConfigError, TransportError) as error:
                descriptions.append(f"a sentinel fails: {error}")
        return descriptions

    def _ask(self, address: Address) -> tuple[Address | None, list[str]]:
        """Return the primary's address according to one sentinel, or else the names that it does know."""
        reply = self._reply(address, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._settings.primary)
        if reply is not None:
            return (reply[0].decode(), int(reply[1])), []
        masters = self._reply(address, "SENTINEL", "MASTERS")
        return None, sorted(dict(zip(entry[::2], entry[1::2], strict=True))[b"name"].decode() for entry in masters)

    def _reply(self, address: Address, *command: str) -> Any:
        host, port = address
        address_text, settings = f"{host}:{port}", self._settings
        connection = settings.connection_class(**settings.sentinel, host=host, port=port, retry=Retry(NoBackoff(), 0))
        try:
            connection.connect()
            (reply,) = exchange(address_text, connection, [command])
        except (RedisError, OSError) as error:
            raise _translate(address_text, error) from error
        finally:
            connection.disconnect()
        if isinstance(reply, Exception):
            raise _translate(address_text, reply) from reply
        return reply


def _translate(address_text: str, error: Exception) -> Exception:
    if "unknown command" in str(error):
        return ConfigError(
            f"{address_text} is a server, not a sentinel: list the sentinels' addresses, or use redis://"
        )
    mapped = error_for(address_text, error)
    if isinstance(mapped, ConfigError) and isinstance(error, (AuthenticationError, NoPermissionError)):
        return RecoverableConfigError(
            f"the sentinel {address_text} refuses this client ({error}): see sentinel_username and sentinel_password"
        )
    return mapped
