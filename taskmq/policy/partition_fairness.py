"""Fair turns between the flows of a strict queue, using integer virtual time (model.md §6, §11).

A flow is a partition, or all unpartitioned tasks of the queue together (with weight 1). Among flows whose heads have
the same priority, the one with the smallest *fairness tag* goes next. The tag is the virtual time of the flow's next
turn.

The queue has one *clock* for each priority. To *stamp* a flow is to give it the tag that is ``TURN_LENGTH / weight``
after that clock, which is the end of the current round for a flow of weight 1. A flow is stamped when it becomes able
to start a task, when the priority of its head changes, and after its turn. A turn advances the clock to the flow's tag.

* A flow that was empty for an instant cannot return to the front, so a workflow gets no more turns than a backlog.
* Each stamp advances the clock by 1, so of two flows with the same weight, the one that was stamped first goes first.
* With a single clock, urgent tasks would advance it so far that the weights of lower priorities had no effect.

The unpartitioned tasks keep one tag for each priority, because their head depends on the handlers that a claim can run.

With a length of 2**24, ``round(TURN_LENGTH / weight)`` is an integer that still distinguishes weights a factor of a
million apart. Integers give the same order in Python, Lua and SQL. A clock grows by about one turn per round over all
flows, so it never approaches 2**63. A queue without partitions skips all of this.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from taskmq._utils.validation import MAX_PRIORITY

TURN_LENGTH = 2**24
"""The virtual time that one turn takes for a flow of weight 1."""

ALL_ZERO = (0,) * (MAX_PRIORITY + 1)
"""The initial clocks, and the initial tags of the unpartitioned tasks."""


class Tagged(Protocol):
    """A flow's tag and weight. ``tag_priority`` is the priority whose clock gave the tag, or None if it needs one."""

    tag: int
    tag_priority: int | None
    weight: int


class Clocks:
    """A queue's clocks and the tags of its unpartitioned tasks, both indexed by priority.

    No clock is below ``minimum``, which is the single virtual time that versions up to 1.1 have reached in the queue.
    The tags that those versions have stored are therefore never far ahead of a clock.
    """

    __slots__ = ("is_changed", "minimum", "times", "unpartitioned_tags")

    def __init__(
        self, times: Sequence[int] = ALL_ZERO, unpartitioned_tags: Sequence[int] = ALL_ZERO, minimum: int = 0
    ) -> None:
        self.times = list(times)
        self.unpartitioned_tags = list(unpartitioned_tags)
        self.minimum = minimum
        self.is_changed = False

    def _next_tag(self, priority: int, weight: int) -> int:
        time = self.times[priority] = max(self.times[priority], self.minimum) + 1
        self.is_changed = True
        return time + round(TURN_LENGTH / weight)

    def stamp(self, partition: Tagged, priority: int) -> None:
        """Stamp a partition that can start a task of this priority, unless it is already waiting at that priority."""
        if partition.tag_priority != priority:
            partition.tag, partition.tag_priority = self._next_tag(priority, partition.weight), priority

    def stamp_unpartitioned(self, priority: int) -> None:
        """Stamp the unpartitioned tasks of this priority."""
        self.unpartitioned_tags[priority] = self._next_tag(priority, 1)

    def take_turn(self, priority: int, tag: int) -> None:
        """Advance a clock to the tag of the flow whose turn it is."""
        if tag > self.times[priority]:
            self.times[priority], self.is_changed = tag, True

    def reset_unpartitioned(self) -> None:
        """Give the unpartitioned tasks the tag 0, which all flows get when the queue's order changes."""
        self.unpartitioned_tags, self.is_changed = list(ALL_ZERO), True


# The rule of 0.1.0, with one virtual time. Third-party stores that were written for it import these names.
U = TURN_LENGTH


class VirtualTime(Protocol):
    """A queue's single virtual time ``v`` and join counter ``j``."""

    v: int
    j: int


def join(queue: VirtualTime, flow: Tagged) -> None:
    """Update the tag of a flow that has gained an eligible head, in a store without ``Clocks``."""
    queue.j = max(queue.j + 1, queue.v)
    flow.tag = max(flow.tag, queue.j)


def after_turn(virtual_time: int, tag: int, weight: int) -> tuple[int, int]:
    """Return the virtual time and the flow's tag after its turn, in a store without ``Clocks``."""
    virtual_time = max(virtual_time, tag)
    return virtual_time, virtual_time + round(TURN_LENGTH / weight)
