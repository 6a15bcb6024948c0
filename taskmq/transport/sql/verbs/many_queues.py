"""A claim from very many queues opens those only in which it may find something."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import msgspec

from taskmq.policy.rivals import Line
from taskmq.transport.base import Reserve, Reserved
from taskmq.transport.sql.engine import Engine
from taskmq.transport.sql.statements.fragments import NEVER

SPARE = 8
"""So many more are opened than tasks are wanted, where others claim meanwhile."""
WARY = 100
"""For so many claims after one has fallen short."""


class Opening(NamedTuple):
    """``claim`` from the queues to open; ``rival``: the first of those that stay closed and have something.

    ``next_due``: when something falls due in the others.
    """

    claim: Reserve
    rival: Line | None
    next_due: int | None

    def reserved(self, got: Reserved) -> Reserved:
        """What the claim from the open ones means for all of them."""
        if len(got.deliveries) == self.claim.limit:
            return got
        moments = [at for at in (got.next_due, self.next_due) if at is not None]
        return Reserved(
            deliveries=got.deliveries,
            more=got.more or self.rival is not None,
            next_due=min(moments, default=None),
        )


class Spare:
    """How many more queues to open than tasks are wanted. Each costs about as much as a task."""

    def __init__(self) -> None:
        self._wary = 0

    @property
    def queues(self) -> int:
        """For the next claim."""
        return SPARE if self._wary else 0

    def learn(self, opened: Opening, got: Reserved) -> None:
        """From a claim: did it end because it was the turn of a closed queue?"""
        short = opened.rival is not None and len(got.deliveries) < opened.claim.limit
        self._wary = WARY if short else max(0, self._wary - 1)


def opening(engine: Engine, claim: Reserve, settled: Collection[str], now: int, spare: int) -> Opening:
    """Which of the queues that have anything to open; ``settled``: in these, tasks end in the same exchange."""
    most = claim.limit + spare
    found = engine.standing(claim.queues, most + 1, now, sure=claim.takes_all)
    late = any(expiry <= now for _, _, expiry in found.others)
    if any(line.is_in_doubt(found.leaders.get(line.band, 0.0), late) for line in found.first):
        found = engine.standing(claim.queues, 0, now, sure=False)
    names = {name for name, moment, expiry in found.others if min(moment, expiry) <= now}
    if settled:
        names.update(set(settled).intersection(claim.queues))
    names.update(line.name for line in found.first[:most])
    rival = found.first[most] if len(found.first) > most else None
    later = [moment for name, moment, _ in found.others if moment < NEVER and name not in names]
    return Opening(msgspec.structs.replace(claim, queues=sorted(names)), rival, min(later, default=None))
