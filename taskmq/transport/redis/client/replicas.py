"""Replicas that confirm (``?min_replicas=1``): what was acknowledged then survives the primary.

A script that may write is followed by WAIT, and what was not confirmed in time is OutcomeUnknown. Since Redis 7.2 WAIT
waits for the last write of its own connection. But a publish that finds its task stored already writes nothing, and
maybe no replica has that task. So a trace is written before WAIT: a replica that has the trace has everything before
it. All of this goes over the script's own connection, in the same exchange: a new primary could confirm the trace and
lack the task.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redis.exceptions import OutOfMemoryError

from taskmq.errors import OutcomeUnknown
from taskmq.transport.redis.client.pipeline import Command
from taskmq.transport.redis.client.scripts import Call
from taskmq.transport.redis.client.settings import Settings

CONFIRM = 1.0
"""Seconds to wait for ``min_replicas``."""


class UnconfirmedError(OutcomeUnknown):
    """The primary has stored it, but maybe not the replica that would replace it."""


def trace_of(settings: Settings, call: Call) -> Command | None:
    """The command to write after a script if replicas must confirm it."""
    if not settings.min_replicas or not call.script.writes:
        return None
    return trace(call.keys[0] if call.keys else settings.prefix.encode())


def trace(key: bytes) -> Command:
    """A write without a meaning in the slot of a key. It is soon deleted."""
    return ("SET", key + b":trace", 1, "PX", 1000)


def wait_command(settings: Settings) -> Command:
    """The command that says how many replicas have what this connection wrote."""
    return ("WAIT", settings.min_replicas, int(1000 * _patience(settings)))


def _patience(settings: Settings) -> float:
    """Seconds to wait for replicas; less than ``socket_timeout``, or the reply would be lost."""
    return min(CONFIRM, (settings.kwargs["socket_timeout"] or 2 * CONFIRM) / 2)


def doubt(settings: Settings, answers: Sequence[Any]) -> UnconfirmedError | None:
    """The error if too few replicas have confirmed; ``answers``: to the traces, and to WAIT.

    One trace is enough, because replicas apply everything in order. A full memory refuses them all, and with them each
    script that could have written nothing.
    """
    *traces, confirmed = answers
    if traces and all(isinstance(reply, Exception) and not isinstance(reply, OutOfMemoryError) for reply in traces):
        confirmed = traces[0]
    if not isinstance(confirmed, Exception) and confirmed >= settings.min_replicas:
        return None
    return UnconfirmedError(
        f"{settings.shown} has stored it, but of the {settings.min_replicas} replicas that "
        f"min_replicas asks for only {confirmed} confirmed it within {_patience(settings):g} s"
    )
