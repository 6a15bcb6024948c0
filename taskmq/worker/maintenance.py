"""Upkeep of the store: promote, reap, delete, look after workflows. Any worker can do it; a named lease makes one at a
time do it.

It has a thread of its own, since a slow round must delay neither heartbeats nor fetching.
"""

from __future__ import annotations

import random
from contextlib import suppress
from threading import Event

from taskmq._utils.clock import monotonic
from taskmq._workflows.runtime import look_after
from taskmq.transport.base import Maintain, Store
from taskmq.worker.backoff import FAILURES, Outage, Trouble
from taskmq.worker.blocked_queues import BlockedQueueLog

LOCK = "maintenance"
LEASE = 15_000_000
"""Microseconds that the right to do it is taken for."""
PERIOD = 1.0
RENEWED_FOR = 5.0
"""Seconds after which the right is asked for again, whoever has it: a write to the store each time."""
LOOK = 2.0
"""Seconds between two checks for workflows that need maintenance."""
MOST_ROUNDS = 100
"""Full rounds in a row before the right is renewed."""


class Right:
    """The right to maintenance, which one at a time has. ``mine``: whether it was this owner's when last asked for."""

    def __init__(self, store: Store, owner: str) -> None:
        self._store = store
        self._owner = owner
        self._asked = float("-inf")
        self.mine = False

    def ask(self) -> bool:
        """Whether it is this owner's; a write to the store every few seconds."""
        if monotonic() - self._asked > RENEWED_FOR:
            self.mine = self._store.lock(LOCK, self._owner, LEASE)
            self._asked = monotonic()
        return self.mine

    def give_up(self) -> None:
        """Let others have it at once."""
        self.mine = False
        with suppress(*FAILURES):
            self._store.unlock(LOCK, self._owner)


class Maintenance:
    """Calls ``Transport.maintain`` about once a second while it has the right to."""

    def __init__(self, store: Store, owner: str, trouble: Trouble) -> None:
        self._store = store
        self.right = Right(store, owner)
        self._blocked = BlockedQueueLog()
        self._stopped = Event()
        self._outage = Outage("maintenance: the store", PERIOD, PERIOD, trouble)

    def stop(self) -> None:
        """Let ``run`` return after the round under way."""
        self._stopped.set()

    def run(self) -> None:
        """Serve until stopped."""
        looked = monotonic()
        pause = _period()
        while not self._stopped.wait(pause):
            pause = _period()
            try:
                if self.right.ask():
                    self._rounds()
                if self.right.mine and monotonic() - looked > LOOK:
                    looked = monotonic()
                    look_after(self._store)
                    self._blocked.check_if_due(self._store)
                self._outage.over()
            except FAILURES as error:
                pause = self._outage.failed(error)
        self.right.give_up()

    def _rounds(self) -> None:
        for _ in range(MOST_ROUNDS):
            if self._stopped.is_set() or not self._store.maintain(Maintain()).more:
                return


def _period() -> float:
    return PERIOD * random.uniform(0.8, 1.2)


__all__ = ["Maintenance", "Right"]
