"""What passes without a change to this program: a server that was only restarted is back in a moment, and what it
refuses may be permitted. Who can wait asks again.
"""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from taskmq.errors import ConfigError, OutcomeUnknown, TransportUnavailable
from taskmq.ids import new_id
from taskmq.message import Message
from taskmq.transport.base import Receipt, Store

T = TypeVar("T")

RESTART = 10.0
"""Seconds in which a server is back that was only restarted."""
FIRST_PAUSE, LAST_PAUSE = 0.02, 0.5
"""Seconds between two tries to reach it."""


SILENT = 5.0
"""Seconds after which a host that does not even confirm what it was sent is gone; one that is only busy does."""
ALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": round(SILENT * 1000)}
"""So that firewalls do not forget a connection that idles, and a host that is gone is noticed."""


def keep_alive() -> dict[int, int]:
    """The options of a TCP connection to a server, as far as this system knows them."""
    return {getattr(socket, name): value for name, value in ALIVE.items() if hasattr(socket, name)}


class ServerAway(TransportUnavailable):
    """The server cannot be reached, a connection has ended, or a failover is under way: it may be back soon."""


class Mendable(ConfigError):
    """The store refuses this program until an operator has mended something there: a password, a right, a schema.

    So it is an outage for who may wait. Any other ConfigError means that the program must be started in another way.
    """


def check_writable(store: Store) -> None:
    """Take a named lease and give it back; raises what keeps this program from writing."""
    own = new_id()  # not a worker's name: with a long namespace it would be too long for some stores
    store.lock(own, own, 1_000_000)
    store.unlock(own, own)


def until_back(work: Callable[[], T], patience: float) -> T:
    """Do it again and again while the server is away, for so many seconds after it was first."""
    pauses = None
    while True:
        try:
            return work()
        except ServerAway:
            pauses = pauses or _Pauses(patience)
            if not pauses.take():
                raise


class _Pauses:
    """Growing pauses between tries, for so many seconds from now."""

    def __init__(self, patience: float) -> None:
        self._end = time.monotonic() + patience
        self._pause = FIRST_PAUSE

    def take(self) -> bool:
        """Sleep until the next try; False: the time is over."""
        if time.monotonic() + self._pause > self._end:
            return False
        time.sleep(self._pause * random.uniform(0.5, 1.0))
        self._pause = min(LAST_PAUSE, 2 * self._pause)
        return True


def until_stored(store: Callable[[], list[Receipt]], messages: Sequence[Message], patience: float) -> list[Receipt]:
    """Publish, again if need be: what is stored already is known by its id, unless nothing is kept of it."""
    doubt: OutcomeUnknown | None = None
    pauses = None
    while True:
        try:
            receipts = store()
            break
        except (OutcomeUnknown, TransportUnavailable) as error:
            if isinstance(error, OutcomeUnknown):
                if any(message.retention == 0 for message in messages):
                    raise
                doubt = doubt or error
            pauses = pauses or _Pauses(patience)
            if isinstance(error, OutcomeUnknown | ServerAway) and pauses.take():
                continue
            if doubt is None or doubt is error:
                raise
            raise doubt from error  # that nothing was stored is true of the last try only
    if doubt is None:
        return receipts
    own = {message.id for message in messages}
    return [Receipt(one.id, one.duplicate and one.id not in own) for one in receipts]
