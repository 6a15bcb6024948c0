"""Where scripts run: on the server, or in this process (``?lua=off``). For a cluster see cluster.py."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from taskmq.transport.base import Finding
from taskmq.transport.redis.client.connection import Server
from taskmq.transport.redis.client.diagnostics import checkup, checkup_watched
from taskmq.transport.redis.client.pipeline import Command
from taskmq.transport.redis.client.scripts import Call
from taskmq.transport.redis.client.settings import Settings


class Runner(Protocol):
    """A server or a cluster, and a way to run scripts on it."""

    @property
    def settings(self) -> Settings:
        """The settings of the URL."""
        ...

    def scripts(self, calls: Sequence[Call], *, again: bool = False) -> list[Any]:
        """The replies of several scripts, in as few exchanges as possible.

        ``again``: they may run a second time if a reply is lost.
        """
        ...

    def command(self, *command: bytes | str | int | float) -> Any:
        """A command's reply."""
        ...

    def commands(self, commands: Sequence[Command]) -> list[Any]:
        """The replies of several commands, in one exchange."""
        ...

    def block(self, command: Command, seconds: float) -> Any:
        """The reply to a command that blocks, at most for this long; None: there is none."""
        ...

    def server_of(self, key: bytes) -> Server:
        """The server that has a key."""
        ...

    def checkup(self) -> list[Finding]:
        """What is wrong with the server's settings."""
        ...

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        ...

    def close(self) -> None:
        """Close all connections."""
        ...


class OneServer:
    """A single server, wherever the scripts run."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.settings = server.settings
        self.command = server.command
        self.commands = server.commands
        self.block = server.block
        self.close = server.close

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self.server.closed

    def server_of(self, key: bytes) -> Server:
        """The server that has a key."""
        return self.server

    def checkup(self) -> list[Finding]:
        """What is wrong with the server's settings."""
        sentinels = self.server.sentinels
        return checkup_watched(self.server, sentinels) if sentinels else checkup(self.server)


class OnServer(OneServer):
    """A single server that runs the scripts itself."""

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self.scripts = server.scripts
        self.packed = server.packed
