"""Claims from very many queues: which of them to open, and when those that stay closed have their turn.

To open a queue costs a lock and some reads, and a claim of ten takes from ten queues at most. The priority of its head
and its service tell all that the rule of claim.py asks of a queue, as long as it has no limit and no rate. So those
that come first by these are opened, and the next one stands for all others, as their ``rival``: where it would be the
turn of one of them, the claim ends, and the next one opens that queue.

To open the first n of the order is nearly always enough, because a pick makes only the key of its own queue larger.
Only a queue that comes down from a higher band, or one in which something has fallen due, may raise the catch-up's
floor, and so change the order of the others: then the claim gives fewer tasks, in the right order, and says ``more``.
Where that may go on – a queue leads the band that has a limit, and one is far behind –, all queues are opened.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from taskmq.policy.claim import CATCH_UP


class Line(NamedTuple):
    """A queue that has a head: its band, its service over its weight, and the most of these in the band."""

    band: int
    service: float
    name: str
    top: float

    def is_in_doubt(self, leader: float, late: bool) -> bool:
        """Whether its place depends on who leads the band, and only a claim can tell who does.

        ``leader``: the most that one was served that may not be able to start anything; ``late``: some tasks are about
        to expire, and may be the last ones of their queues.
        """
        return (late or leader > self.top) and self.service < max(leader, self.top) - CATCH_UP

    def key(self, floor: float) -> tuple[float, str]:
        """With what the first of the closed ones competes, if this is it and who was served less has this ``floor``.

        With another floor than that of their order, and somebody below it, it may be any of them.
        """
        known = self.top - CATCH_UP
        if floor == known or self.service >= max(floor, known):
            return max(self.service, floor), self.name
        return floor, ""


def in_turn(lines: Iterable[tuple[int, float, str]]) -> list[Line]:
    """Queues, given by band, service and name, in the order of their next turns."""
    given, tops = [*lines], dict[int, float]()
    for band, service, _ in given:
        tops[band] = max(service, tops.get(band, 0.0))
    found = [Line(band, service, name, tops[band]) for band, service, name in given]
    return sorted(found, key=lambda line: (-line.band, max(line.service, line.top - CATCH_UP), line.name))
