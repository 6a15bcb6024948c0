"""Connections to a server, and how scripts are called.

The driver is redis-py, synchronous and low-level: it opens and closes our connections, and between that direct.py takes
over. The protocol is RESP2, because under RESP3 the replies of scripts have another shape.

Free connections are kept in a stack. A caller takes the one that was used last or opens a new one, so there are as many
as there are callers at one time. A connection that was idle for a second is checked before it is used, because a server
that has restarted leaves a dead socket. One that is a minute old is replaced: a firewall that forgets it says nothing,
and a primary that became a replica does not tell those who only read. The stack needs no lock, because ``pop`` and
``append`` are atomic, and after putting one back a caller checks whether the store was closed meanwhile. A forked child
forgets its parent's connections and never touches them.

What a lost connection means depends on when it is lost. Before the command was sent, nothing has happened:
TransportUnavailable. After that nobody knows: OutcomeUnknown, unless the verb may be sent again; then it is, once.

When one connection fails, or its server is no primary any more, all connections opened before are given up, too. What
was not done is done over a new one, which reaches the new primary if the address leads there (a managed server, a
Kubernetes service, a proxy), or if sentinels name it (sentinels.py).
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Literal

from redis.backoff import NoBackoff
from redis.exceptions import (
    AuthenticationError,
    NoPermissionError,
    NoScriptError,
    RedisError,
    ResponseError,
)
from redis.retry import Retry

from taskmq._utils.clock import monotonic
from taskmq.errors import ConfigError, OutcomeUnknown, StoreFull, TransportError, TransportUnavailable
from taskmq.transport.reconnect import Mendable, ServerAway
from taskmq.transport.redis.client.direct import direct
from taskmq.transport.redis.client.errors import error_for
from taskmq.transport.redis.client.permission import rehearsal
from taskmq.transport.redis.client.pipeline import Command, Piece, exchange, is_woken
from taskmq.transport.redis.client.replicas import doubt, trace, wait_command
from taskmq.transport.redis.client.scripts import LIBRARY, Call, library
from taskmq.transport.redis.client.sentinels import Sentinels
from taskmq.transport.redis.client.settings import Settings

RESTED = 1.0
"""Seconds without use after which a connection is checked first."""
LIFE = 60.0
"""Seconds after which a connection is replaced. Time in which the machine slept counts."""
OLDEST = (6, 2)
OLDEST_CLUSTER = (7, 0)
"""Older servers let a script write keys of another slot, on the wrong node."""
LESSONS = 5
"""How often one call sends the scripts to a server that does not know them; somebody may keep flushing them."""

OTHERS = 4
"""How many versions may have their library on the server beside this one's; each takes over half a megabyte."""

Way = Literal["library", "plain", "whole"]
"""How a script is called: as a function of the library, by its digest, or with its text."""


class Server:
    """One server and the connections to it. Thread-safe, and safe to use after a fork."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.sentinels = Sentinels(settings) if settings.primary else None
        self._closed = False
        self._start_anew()

    def _start_anew(self) -> None:
        self._pid = os.getpid()
        self._free: list[tuple[Any, float]] = []
        self._since = 0.0  # connections opened before are not used again
        self._checked = False
        self._functions = True
        self._told: set[str] = set()  # names of plain scripts that the server has
        self._permitted = False

    # ── commands and scripts ──

    def command(self, *command: bytes | str | int | float, again: bool = True) -> Any:
        """One command's reply. ``again``: it may be sent a second time if the first reply is lost."""
        return self.commands([command], again=again)[0]

    def commands(self, commands: Sequence[Command], *, again: bool = True) -> list[Any]:
        """The replies of several commands, in one exchange. Raises the first error among them."""
        replies = self._exchange(commands, again)
        for reply in replies:
            if isinstance(reply, Exception):
                raise self.error(reply)
        return replies

    def scripts(self, calls: Sequence[Call], *, again: bool = False) -> list[Any]:
        """The replies of several scripts, in one exchange. The server is sent the scripts that it does not know."""
        if not self._functions and len(calls) > 1 and not self._told.issuperset(call.script.name for call in calls):
            return [self.scripts([call], again=again)[0] for call in calls]  # else one sent again would run too late
        writes, commands = False, []
        for call in calls:
            writes = writes or call.script.writes
            commands.append(self.script_command(call))
        if writes:
            self.ask_permission()
        replies = self._exchange(commands, again, writes)
        for at, reply in enumerate(replies):
            if isinstance(reply, Exception):
                replies[at] = self._taught(calls[at], reply, again, writes)
        if not self._functions:
            self._told.update(call.script.name for call in calls)
        return replies

    def packed(self, command: bytes) -> Any:
        """The reply, maybe an error, to a packed call of a function that writes.

        None, and it is not sent, until a script has shown that the server knows its functions and permits them.
        """
        return self._exchange([command], False, True)[0] if self._functions and self._permitted else None

    def _taught(self, call: Call, reply: Any, again: bool, writes: bool) -> Any:
        """The reply after an error: a script that the server did not know is sent again. Raises any other error."""
        for _ in range(LESSONS):
            way = self.next_way(reply)
            if way is None:
                break
            (reply,) = self._exchange([self.script_command(call, way)], again, writes)
        if isinstance(reply, Exception):
            raise self.error(reply)
        return reply

    def script_command(self, call: Call, way: Way = "library") -> Command:
        """The command that runs a script."""
        script, args, keys, _ = call
        if way == "whole":
            return ("EVAL", script.text, len(keys), *keys, *args)
        if self._functions and way == "library":
            return ("FCALL", script.function, len(keys), *keys, *args)
        return ("EVALSHA", script.sha, len(keys), *keys, *args)

    def next_way(self, reply: Any) -> Way | None:
        """How to call a script again if the server did not know it. None: the reply is another one."""
        if isinstance(reply, NoScriptError):
            return "whole"
        if not _is_unknown(reply):
            return None
        return "library" if self._teach(reply) else "plain"

    def _teach(self, refusal: Exception) -> bool:
        """Load the library. False: that is not possible, so use plain scripts, for this call or from now on."""
        if "Function not found" not in str(refusal):
            self._functions = False
            return False
        (reply,) = self._exchange([("FUNCTION", "LOAD", "REPLACE", library().source())], True)
        if isinstance(reply, NoPermissionError) or (isinstance(reply, Exception) and "unknown command" in str(reply)):
            self._functions = False
        elif isinstance(reply, Exception):
            error = self.error(reply)
            if not isinstance(error, StoreFull):  # a full server takes no library, but must let tasks drain
                raise error
        else:
            self._clear_up()
        return not isinstance(reply, Exception)

    def _clear_up(self) -> None:
        """Delete the libraries of other versions if there are many: who still uses one loads it again."""
        (known,) = self._exchange([("FUNCTION", "LIST", "LIBRARYNAME", f"{LIBRARY}*")], True)
        if isinstance(known, Exception):
            return
        names = {dict(zip(one[::2], one[1::2], strict=True))[b"library_name"] for one in known}
        others = names - {library().name.encode()}
        if len(others) > OTHERS:
            self._exchange([("FUNCTION", "DELETE", name) for name in others], True)

    def ask_permission(self) -> None:
        """Check once that the scripts may run all their writing commands; raises ConfigError."""
        if self._permitted:
            return
        shown = self.settings.shown
        with self.connection() as connection:
            (begun,) = exchange(shown, connection, [("MULTI",)])
            if not isinstance(begun, Exception):  # else this cannot be checked, and the scripts will fail themselves
                for reply in exchange(shown, connection, rehearsal(self.settings.prefix)):
                    if isinstance(reply, NoPermissionError) or "unknown command" in str(reply):
                        raise self.error(reply)
        self._permitted = True

    @contextmanager
    def connection(self) -> Iterator[Any]:
        """A connection for one caller. After an error it is closed, because its state is unknown."""
        connection = self.take()
        try:
            yield connection
        except BaseException as error:
            self.drop(connection, error)
            raise
        self.put(connection)

    @contextmanager
    def listening(self) -> Iterator[Any]:
        """A new connection with RESP3, so that the server can push messages."""
        if self._closed:
            raise TransportError("this store is closed")
        connection = self._connect(protocol=3)
        try:
            yield connection
        finally:
            connection.disconnect()

    def heard(self, connection: Any, seconds: float) -> bool:
        """Whether the server has pushed a message within this time."""
        try:
            return bool(connection.can_read(seconds))
        except (RedisError, OSError) as error:
            raise OutcomeUnknown(f"{self.settings.shown}: the connection was lost: {error}") from error

    def block(self, command: Command, seconds: float) -> Any:
        """The reply to a command that blocks; none, and early, if the server can block no more, as a new replica."""
        reply = self.reply_after(seconds, command)
        if isinstance(reply, Exception):
            if not is_woken(reply):
                raise self.error(reply)
            self._begin_anew()
            return None
        return reply

    def reply_after(self, seconds: float, command: Command) -> Any:
        """The reply, maybe an error, to a command that blocks at most for this long."""
        with self.connection() as connection:
            patience = connection._sock.gettimeout()
            connection._sock.settimeout(patience and patience + seconds)
            (reply,) = exchange(self.settings.shown, connection, [command])
            connection._sock.settimeout(patience)
        return reply

    def close(self) -> None:
        """Close all connections that are not in use, and those in use when they come back."""
        self._closed = True
        self._close_free()

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self._closed

    # ── exchanges ──

    def _exchange(self, commands: Sequence[Piece], again: bool, writes: bool = False) -> list[Any]:
        connection = self.take()
        try:
            return self._send_and_read(connection, commands, writes)
        except (OutcomeUnknown, TransportUnavailable) as first:
            unknown = isinstance(first, OutcomeUnknown)
            if self._closed or (unknown and not again):
                raise
            try:
                return self._send_and_read(self.take(), commands, writes)
            except TransportUnavailable as error:
                if unknown and writes:  # only of the second try is it certain that nothing happened
                    raise OutcomeUnknown(f"{first}; and then: {error}") from error
                raise

    def _send_and_read(self, connection: Any, commands: Sequence[Piece], writes: bool) -> list[Any]:
        settings, asked = self.settings, commands
        if confirmed := writes and settings.min_replicas:
            asked = [*commands, trace(settings.prefix.encode()), wait_command(settings)]
        try:
            replies = exchange(settings.shown, connection, asked)
        except BaseException as error:
            self.drop(connection, error)
            raise
        self.put(connection)
        if confirmed:
            *replies, noted, count = replies
            unconfirmed = doubt(settings, (noted, count))
            if unconfirmed and not all(isinstance(reply, Exception) for reply in replies):
                raise unconfirmed
        return replies

    def take(self) -> Any:
        """A connection for one caller, to be ``put`` back or disconnected. Raises TransportUnavailable."""
        if self._pid != os.getpid():
            self._start_anew()
        if self._closed:
            raise TransportError("this store is closed")
        try:
            connection, used = self._free.pop()
        except IndexError:
            return self._connect()
        now = monotonic()
        if now - connection.born < LIFE:
            if now - used < RESTED:
                return connection
            if not self._gone(connection):
                connection._sock.settimeout(self.settings.kwargs["socket_timeout"])  # the driver's was for connecting
                return connection
        connection.disconnect()
        return self._connect()

    @staticmethod
    def _gone(connection: Any) -> bool:
        """Whether the server has closed it: then there is an end of file to read, or an error."""
        try:
            return bool(connection.can_read(0))
        except (RedisError, OSError):
            return True

    def _connect(self, protocol: int = 2) -> Any:
        settings, now = self.settings, monotonic()
        options, shown = {**settings.kwargs, "protocol": protocol}, settings.shown
        patience = options["socket_timeout"]
        options["socket_timeout"] = min(patience, options["socket_connect_timeout"])
        if self.sentinels:
            options["host"], options["port"] = self.sentinels.primary()
            shown += f" (now {options['host']}:{options['port']})"
        try:
            connection = settings.connection_class(**options, retry=Retry(NoBackoff(), 0))
        except TypeError as error:
            raise ConfigError(f"{shown}: {error}") from error
        try:
            connection.connect()
            if self.sentinels or not self._checked:
                self._check(self._info_of(connection), shown)
                self._checked = True
        except BaseException as error:
            connection.disconnect()
            if self.sentinels:
                self.sentinels.doubt()
            if not isinstance(error, (RedisError, OSError)):
                raise
            if isinstance(error, (ResponseError, AuthenticationError)) and not (self._checked or self.sentinels):
                self._ask_stranger(options)
            meant = self.error(error, shown)
            if isinstance(meant, TransportError) and not (self._checked or self.sentinels):
                settings.refuse_strangers()
                if isinstance(meant, ServerAway):
                    meant = TransportUnavailable(str(meant))  # it may be none at all: nobody waits for it
            raise meant from error
        connection._sock.settimeout(patience)
        made = direct(connection) if protocol == 2 else connection
        made.born = now
        return made

    def put(self, connection: Any) -> None:
        """Give back a connection on which no reply is outstanding."""
        if self._pid != os.getpid() or connection.born < self._since:
            connection.disconnect()
            return
        self._free.append((connection, monotonic()))
        if self._closed:  # maybe only since it was taken
            self._close_free()

    def drop(self, connection: Any, error: BaseException) -> None:
        """Close a connection after this error; if the server or the network failed, all others, too."""
        connection.disconnect()
        if isinstance(error, (OutcomeUnknown, TransportUnavailable)):
            self._begin_anew()

    def _begin_anew(self) -> None:
        """Give up all connections opened so far, and check again what the user may do and the server can."""
        self._since = monotonic()
        self._permitted, self._functions = False, True
        self._close_free()

    def _close_free(self) -> None:
        with suppress(IndexError):
            while True:
                self._free.pop()[0].disconnect()

    # ── what kind of server it is ──

    def info(self, connection: Any | None = None) -> dict[str, str]:
        """The reply to INFO."""
        if connection is None:
            text = self.command("INFO")
        else:
            (text,) = exchange(self.settings.shown, connection, [("INFO",)])
        if isinstance(text, Exception):
            raise text
        lines = (line.partition(":") for line in text.decode(errors="replace").splitlines())
        return {name: value for name, colon, value in lines if colon}

    def _info_of(self, connection: Any) -> dict[str, str]:
        """The same over a new connection; nothing where an ACL forbids it: then the verbs will show what is wrong."""
        try:
            return self.info(connection)
        except ResponseError:
            return {}

    def _check(self, info: dict[str, str], shown: str) -> None:
        if not info:
            return
        self._refuse_sentinel(info)
        if self.sentinels and info.get("role") == "slave":
            raise ServerAway(f"{shown} is a replica; a failover is under way, or that sentinel has not heard of one")
        version = info.get("redis_version", "")
        numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdigit())
        if numbers and numbers < OLDEST:
            raise ConfigError(f"{shown} is Redis {version}; taskmq needs Redis 6.2 or newer, or Valkey")
        clustered = info.get("cluster_enabled") == "1"
        if clustered and not self.settings.cluster:
            raise ConfigError(
                f"{shown} is a node of a cluster, where tasks of different queues live on different nodes: "
                "add ?cluster=1 to the URL"
            )
        if self.settings.cluster and not clustered:
            raise ConfigError(f"{shown} is a plain server, not a cluster: take cluster=1 out of the URL")
        if clustered and numbers and numbers < OLDEST_CLUSTER:
            raise ConfigError(f"{shown} is Redis {version}; a cluster needs Redis 7.0 or newer, or Valkey")
        policy = info.get("maxmemory_policy", "noeviction")
        if drops_tasks(policy) and not self.settings.allow_eviction:
            raise Mendable(
                f"{shown} drops keys when its memory is full (maxmemory-policy {policy}), and tasks with them: "
                "set maxmemory-policy noeviction, or accept it with ?allow_eviction=1"
            )

    def _ask_stranger(self, options: dict[str, Any]) -> None:
        """Raise ConfigError if who refuses us is a sentinel. Most have no passwords, and none has databases."""
        plain = {name: value for name, value in options.items() if name not in ("username", "password", "db")}
        connection = self.settings.connection_class(**plain, retry=Retry(NoBackoff(), 0))
        info: dict[str, str] = {}
        with suppress(RedisError, OSError, TransportError):
            connection.connect()
            info = self._info_of(connection)
        connection.disconnect()
        self._refuse_sentinel(info)

    def _refuse_sentinel(self, info: dict[str, str]) -> None:
        """Raise ConfigError if this is a sentinel. It says ``master0:name=mymaster,status=ok,…`` of what it watches."""
        if "sentinel" not in (info.get("redis_mode"), info.get("server_mode")):
            return
        names = [text.partition(",")[0].removeprefix("name=") for key, text in info.items() if key[6:].isdigit()]
        scheme = "rediss" if self.settings.shown.startswith("rediss") else "redis"
        hosts = ",".join(f"{host}:{port}" for host, port in self.settings.nodes)
        urls = " or ".join(f"{scheme}+sentinel://{hosts}/{name}" for name in sorted(names) or ["NAME"])
        raise ConfigError(
            f"{self.settings.shown} is a sentinel, which only knows where the server is: write {urls}, "
            "with the user and password of the server"
        )

    def error(self, error: Exception, shown: str = "") -> Exception:
        """The taskmq error for a driver's error.

        An operator may correct what a server refuses, and maybe not all at once. So after a refusal the next call logs
        in and checks the permissions again.
        """
        meant = error_for(shown or self.settings.shown, error)
        if isinstance(meant, ConfigError):
            self._begin_anew()
        return meant


def drops_tasks(policy: str) -> bool:
    """Whether a full server with this ``maxmemory-policy`` evicts keys that have no lifetime, as tasks have none."""
    return not policy.startswith(("noeviction", "volatile-"))


def _is_unknown(reply: Any) -> bool:
    """Whether the server has no such function, or no functions at all."""
    if not isinstance(reply, ResponseError):
        return False
    said = str(reply)
    return (
        "Function not found" in said
        or ("unknown command" in said and "FCALL" in said.upper())
        or (isinstance(reply, NoPermissionError) and "fcall" in said.lower())
    )
