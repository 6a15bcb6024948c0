"""Choosing between the queues of a cluster, which no script sees together.

Each queue says what a claim would take from it alone: the priorities of the heads in their order, and for each follower
which head it comes after. What a queue gives first depends neither on how many tasks are wanted nor on other queues,
because each has its own limits and rates. So the common rule (policy/claim.py) can pick from these lists, and then each
queue is told how many heads and followers to give. If nobody else claims in between, the result is exactly that of a
single server. Otherwise a queue gives less, and there is another round.
"""

from __future__ import annotations

from collections.abc import Sequence

from taskmq.policy.claim import Flow, Queue, choose
from taskmq.policy.order import Key

_NO_KEY: Key = (0, 0, 0)
_ANY = Flow("", keys=[], read=None)


class Peeked(Queue):
    """What one queue would give.

    ``seen``   its service when it was looked at
    ``parks``  some of its heads must be parked
    """

    __slots__ = ("_bands", "_followers", "_heads", "_next", "heads", "parks", "seen")

    def __init__(self, name: str, served: bytes, weight: int, bands: bytes, followers: bytes, *, parks: bool) -> None:
        """``bands``: a digit for each head. ``followers``: for each the position of its head, and a comma."""
        super().__init__(name, flows=[], weight=weight, served=float(served))
        self._bands = bands
        self.seen = served.decode()
        self.parks = parks
        self.heads = 0
        """How many heads were chosen."""
        self._followers = [int(position) for position in followers.split(b",")[:-1]]
        self._heads: list[Flow] = []
        self._next = 0

    @property
    def followers(self) -> int:
        """How many followers were chosen."""
        return self._next

    def is_line(self) -> bool:
        """Only the heads and followers that it was given are known."""
        return False

    def best(self) -> Flow | None:
        """A flow if there is a next head; ``take`` says which."""
        return None if len(self._heads) == len(self._bands) else _ANY

    def band(self) -> int:
        """The priority of the next head."""
        return self._bands[len(self._heads)] - 48

    def take(self) -> tuple[Flow, Key]:
        """Choose the next head."""
        position = len(self._heads) + 1
        flow = Flow(self.name, keys=[], read=None, ordered=position in self._followers, ref=position)
        self._heads.append(flow)
        self.heads += 1
        return flow, _NO_KEY

    def follow(self, flow: Flow) -> Key | None:
        """Choose the next follower if it is one of this head."""
        if self._next == len(self._followers) or self._followers[self._next] != flow.ref:
            return None
        self._next += 1
        self.served += 1
        return _NO_KEY


def choose_from(queues: Sequence[Peeked], n: int, *, runs: bool = True) -> list[Peeked]:
    """The queues that give the next n tasks, in order."""
    picks: list[Peeked] = [queue for queue, _, _ in choose(queues, n, runs=runs)]  # type: ignore[misc]
    return picks


def plans(queues: Sequence[Peeked], picks: Sequence[Peeked], n: int) -> dict[str, str]:
    """The plan for each queue that gives or parks something (lua/include/claim.lua).

    A claim looks at every head again after each pick, and parks what it must, but not after the last one.
    """
    heads = sum(queue.heads for queue in queues)
    last = picks[heads - 1] if heads == n > 0 else None
    return {
        queue.name: f"{queue.heads},{queue.followers},{int(queue is not last)},{queue.seen},{queue.served!r}"
        for queue in queues
        if queue.heads or queue.parks
    }
