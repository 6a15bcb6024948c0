"""Commands to a server and its replies, over one connection."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    ResponseError,
)
from redis.exceptions import ConnectionError as ConnectionLost
from redis.exceptions import TimeoutError as TimedOut

from taskmq.errors import OutcomeUnknown
from taskmq.transport.redis.client.errors import error_for, is_no_primary

try:
    import hiredis

    _pack: Any = hiredis.pack_command
except ImportError:  # it comes with the extra redis; without it everything is slower
    _pack = None

Command = Sequence[bytes | str | int | float]
Piece = Command | bytes
"""A command, or packed commands."""

_NOTHING_YET = (b"OK", b"QUEUED")
"""Replies to commands that only prepare the next one."""


def exchange(shown: str, connection: Any, commands: Sequence[Piece]) -> list[Any]:
    """Send commands together and read all replies, errors among them."""
    send(shown, connection, commands)
    return receive(shown, connection, len(commands))


def send(shown: str, connection: Any, commands: Sequence[Piece]) -> None:
    """Send commands together."""
    try:
        connection.send_packed_command([_packed(connection, commands)], check_health=False)
    except (ConnectionLost, TimedOut, OSError) as error:
        raise OutcomeUnknown(f"{shown}: the connection was lost: {error}") from error


def receive(shown: str, connection: Any, count: int) -> list[Any]:
    """The next ``count`` replies, errors among them."""
    replies: list[Any] = []
    for _ in range(count):
        try:
            replies.append(connection.read_response())
        except (ResponseError, AuthenticationError, BusyLoadingError) as error:
            if is_no_primary(error):
                raise _not_done(shown, error, replies) from error
            replies.append(error)
        except (ConnectionLost, TimedOut, OSError) as error:
            raise OutcomeUnknown(f"{shown}: the answer was lost: {error}") from error
    return replies


def _not_done(shown: str, error: Exception, before: Sequence[Any]) -> Exception:
    """The error for a server that is no primary any more, though it may have been one when it sent these replies."""
    meant = error_for(shown, error)
    if all(reply in _NOTHING_YET for reply in before):
        return meant
    return OutcomeUnknown(f"{meant}; a part was done before")


def packed_ahead(commands: Sequence[Command]) -> bytes | None:
    """Commands as bytes, to be sent more than once; None if only the driver can pack them."""
    return None if _pack is None else b"".join([_pack(tuple(command)) for command in commands])


def _packed(connection: Any, commands: Sequence[Piece]) -> bytes:
    """Commands as bytes. The driver's packing would look at each argument once more than hiredis does."""
    if _pack is None:
        return b"".join(
            command if type(command) is bytes else b"".join(connection.pack_command(*command)) for command in commands
        )
    if len(commands) == 1:
        (command,) = commands
        return command if type(command) is bytes else _pack(tuple(command))
    return b"".join([command if type(command) is bytes else _pack(tuple(command)) for command in commands])


def is_woken(reply: Exception) -> bool:
    """Whether the error means that a blocking command cannot wait here any more: the server is a replica now."""
    return str(reply).startswith("UNBLOCKED")
