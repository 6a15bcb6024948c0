"""Fair turns between the flows of a strict queue, using integer virtual time (model.md §6, §11).

A flow is a partition, or all unpartitioned tasks of the queue together (with weight 1). Among flows whose heads have
the same priority, the one with the smallest *fairness tag* goes next. The tag is the virtual time of the flow's next
turn. A turn adds ``TURN_LENGTH / weight`` to the tag, so a flow of weight 3 is served three times as often. This is
start-time fair queueing with unit cost, plus two safeguards:

* A flow joins at the current virtual time. When it gains a head, ``join`` raises its tag to the queue's join counter.
  It never starts before the queue's virtual time, so a new or idle flow cannot burst to catch
  up. It also never starts after flows that join later. Breaking ties by name alone would let a steady supply of new
  partitions ``aa…`` starve ``zz``.
* A flow that waited at a lower priority does not burst. Its tag may be far behind the virtual time when its priority is
  reached, so ``after_turn`` counts the new tag from the virtual time, not from the old tag.

With a length of 2**24, ``round(TURN_LENGTH / weight)`` is an integer that still distinguishes weights a factor of a
million apart. Integers give the same order in Python, Lua and SQL. The virtual time and the tags grow by one turn per
round over all flows, so they never approach 2**63. A queue without partitions skips all of this.
"""

from __future__ import annotations

from typing import Protocol

TURN_LENGTH = 2**24
"""The virtual time that one turn takes for a flow of weight 1."""


class VirtualTime(Protocol):
    """A queue's virtual time ``v`` and join counter ``j``, both initially 0 and named as the stores name them."""

    v: int
    j: int


class Tagged(Protocol):
    """A flow's tag and weight."""

    tag: int
    weight: int


def join(queue: VirtualTime, flow: Tagged) -> None:
    """Update the tag of a flow that has gained an eligible head: after earlier joiners, and not in the past."""
    queue.j = max(queue.j + 1, queue.v)
    flow.tag = max(flow.tag, queue.j)


def after_turn(virtual_time: int, tag: int, weight: int) -> tuple[int, int]:
    """Return the queue's virtual time and the flow's tag after the flow has taken a turn."""
    virtual_time = max(virtual_time, tag)
    return virtual_time, virtual_time + round(TURN_LENGTH / weight)


# Names of 0.1.0, which third-party stores import.
U = TURN_LENGTH
