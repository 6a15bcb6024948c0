"""Which steps of a workflow may run (model.md §13). Essay: stages and counts.

A step waits until others have ended: each wish is an *edge*, ``("ok", 3)`` for "step 3 has succeeded", ``"failed"`` for
"it ended otherwise", ``"ended"`` for either. Steps are numbered from 1, each above all that it waits for; 0 is the
*root*, the task that ends when nothing of the workflow can run any more.

*Stages.* Consecutive steps that wait for the same and are waited for by the same are one stage, and a store keeps a
few numbers for a stage, not for a step: a batch of 100,000 with a callback is three rows. ``waits`` counts the edges
that are not fulfilled yet. When it comes to 0 the stage's steps may run.

*The root.* Its stage counts the steps that run or may run. When that comes to 0, the root's turn has come: whatever
still waits will never run, unless something that failed is replayed.

*Replays.* A failed step that is queued again counts for the root as before, and takes back what its failure had
fulfilled for stages that still wait. What has been opened stays open.

The transaction that ends a step also counts it, so a crash can neither lose nor repeat a callback.

*Steps that cannot run.* Once all steps that a stage waits for are decided and an edge is still unsatisfied, the stage
is *skipped* if it asked for a failure that did not happen, and otherwise *blocked*. Both satisfy ``"ended"``, and a
blocked stage satisfies ``"failed"``. Stores do not count this, because one failure can block a million stages and a
replay unblocks them again. ``review`` derives it from the steps' states, at the root's turn and during maintenance.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from taskmq._utils.durations import Moment
from taskmq.message import Message
from taskmq.state import UNKNOWN

When = Literal["ok", "failed", "ended"]
Edge = tuple[When, int]
"""What is asked of a step, and its number."""


class Stage(msgspec.Struct, kw_only=True):
    """Steps ``first`` to ``last`` of a workflow.

    ``size``   how many of them will run; of the root's stage: how many steps wait for nothing, which are the first ones
    ``waits``  edges that are not fulfilled yet; of the root's stage: steps that run or may run
    ``opens``  whose edges their ends fulfil, by the first step of each stage
    ``root``   of the root's stage: the id of the task that is the root
    """

    first: int
    last: int
    size: int
    waits: int
    opens: tuple[Edge, ...] = ()
    root: str | None = None

    @property
    def numbers(self) -> range:
        """The numbers of its steps."""
        return range(self.first, self.last + 1)


def arrange(edges: Sequence[Sequence[Edge]], root: str) -> list[Stage]:
    """The stages of a workflow, the root's first. ``edges``: sorted, of each step, from step 1 on.

    Steps that wait for nothing must come first.
    """
    followers: list[list[Edge]] = [[] for _ in range(len(edges) + 1)]
    for number, wishes in enumerate(edges, 1):
        for when, parent in wishes:
            followers[parent].append((when, number))
    stages: list[Stage] = []
    first_of = [0] * len(followers)
    for number, wishes in enumerate(edges, 1):
        if stages and wishes == edges[number - 2] and followers[number] == followers[number - 1]:
            stages[-1].last = number
            stages[-1].size += 1
        else:
            stages.append(Stage(first=number, last=number, size=1, waits=len(wishes)))
        first_of[number] = stages[-1].first
    for stage in stages:
        stage.opens = tuple(sorted({(when, first_of[number]) for when, number in followers[stage.first]}))
    free = sum(not wishes for wishes in edges)
    return [Stage(first=0, last=0, size=free, waits=free, root=root), *stages]


def until_its_turn(message: Message) -> Message:
    """Return a step's message as WAITING, with its delay, expiry and deadline counted from its turn."""
    times = {"run_after": message.run_after or Moment(0, relative=True)}
    times |= {name: time for name in ("expires", "deadline") if (time := getattr(message, name)) is not None}
    later = {name: Moment(UNKNOWN + time.us, relative=False) for name, time in times.items() if time.relative}
    return msgspec.structs.replace(message, **later)


def fulfils(when: When, good: bool) -> bool:
    """Whether an end of this kind is what an edge asks for."""
    return when == "ended" or (when == "ok") == good


def next_look(workflow: str, now: int) -> int:
    """When somebody should look again whether a workflow goes on: after a tenth of its age, 1 to 60 minutes.

    Nothing depends on it but what somebody who died has left.
    """
    age = now - int(workflow[:12], 16) * 1000
    return now + min(max(age // 10, 60_000_000), 3_600_000_000)


def recheck_delay(workflow: str, now: int, steps: int) -> int:
    """Return the microseconds until a workflow that may need help is checked again.

    That is a tenth of its age, 2 to 60 seconds, plus a millisecond for each step that a check may have to read.
    """
    age = now - int(workflow[:12], 16) * 1000
    return min(max(age // 10, 2_000_000), 60_000_000) + 1000 * steps


# ── steps that cannot run ──

Fate = Literal["pending", "succeeded", "failed", "skipped"]
"""What has become of a step. A blocked step counts as ``failed``."""
Parents = Mapping[int, Sequence[tuple[When, Stage]]]
"""The edges that each stage waits for, by the number of its first step."""


class Review(NamedTuple):
    """The result of ``review``.

    ``ready``    the first steps of the stages that may run now
    ``pending``  whether a later end may make another stage ready without the store noticing
    """

    ready: list[int]
    pending: bool


def parents_of(stages: Iterable[Stage]) -> Parents:
    """Invert the edges of a workflow."""
    parents: dict[int, list[tuple[When, Stage]]] = {}
    for stage in stages:
        for when, first in stage.opens:
            parents.setdefault(first, []).append((when, stage))
    return parents


def stages_to_review(
    stages: Sequence[Stage], parents: Parents, *, everything: bool = False
) -> tuple[list[Stage], list[Stage]]:
    """Return the waiting stages that ``review`` must decide, in order, and the opened stages that they wait for.

    Only a stage that asks for the end or failure of a waiting stage can be ready unnoticed. Most workflows have none.
    """
    needed: set[int] = set()
    waiting: list[Stage] = []
    opened: list[Stage] = []
    for stage in reversed(stages[1:]):
        edges = parents.get(stage.first, ()) if stage.waits and stage.size else ()
        watches = any(everything or (when != "ok" and parent.waits and parent.size) for when, parent in edges)
        if watches or stage.first in needed:
            (waiting if stage.waits else opened).append(stage)
            needed.update(parent.first for _, parent in edges)
    return waiting[::-1], opened[::-1]


def review(waiting: Iterable[Stage], parents: Parents, known: Mapping[int, Collection[Fate]]) -> Review:
    """Decide the waiting stages, given the fates of the steps in the other stages that they wait for."""
    fates = dict(known)
    doomed: set[int] = set()  # stages that will probably never run, even if they are not decided yet
    ready, pending = [], False
    for stage in waiting:
        own: set[Fate] = {"failed"} if stage.size < len(stage.numbers) else set()  # some steps were cancelled
        fates[stage.first] = own
        if not stage.size:
            continue
        edges = [(when, parent.first, fates[parent.first]) for when, parent in parents[stage.first]]
        skipped = any(
            (when != "ended" and "skipped" in found) or (when == "failed" and "succeeded" in found)
            for when, _, found in edges
        )
        blocked = any(when == "ok" and "failed" in found for when, _, found in edges)
        if skipped or blocked or any(when != "ended" and first in doomed for when, first, _ in edges):
            doomed.add(stage.first)
        if any("pending" in found for _, _, found in edges):
            own.add("pending")
            pending = pending or any(when != "ok" and first in doomed for when, first, _ in edges)
        elif skipped or blocked:
            own.add("skipped" if skipped else "failed")
        else:
            own.add("pending")
            ready.append(stage.first)
    return Review(ready, pending)


def triggered_by(stages: Sequence[Stage], firsts: Iterable[int]) -> list[Stage]:
    """Return the waiting stages that could start if steps of the stages ``firsts`` were cancelled."""
    affected, triggered = set(firsts), set[int]()
    waiting = {stage.first for stage in stages[1:] if stage.waits}
    for stage in stages[1:]:
        if stage.first in affected:
            affected.update(first for _, first in stage.opens if first in waiting)
            triggered.update(first for when, first in stage.opens if when != "ok")
    return [stage for stage in stages[1:] if stage.first in triggered and stage.waits and stage.size]


# ── counting ──


class Ledger:
    """The stages of a workflow, or those that an end has to do with: the root's, its own, and those that it opens."""

    def __init__(self, stages: Iterable[Stage] = ()) -> None:
        self._stages: dict[int, Stage] = {}
        self._firsts: list[int] = []
        self.add(stages)

    def add(self, stages: Iterable[Stage]) -> None:
        """Take these, but those that are known already."""
        for stage in stages:
            self._stages.setdefault(stage.first, stage)
        self._firsts = sorted(self._stages)

    @property
    def stages(self) -> list[Stage]:
        """All that it has, in order."""
        return [self._stages[first] for first in self._firsts]

    @property
    def root(self) -> Stage:
        """The root's stage."""
        return self._stages[0]

    def stage_of(self, number: int) -> Stage:
        """The stage of a step."""
        return self._stages[self._firsts[bisect_right(self._firsts, number) - 1]]

    def between(self, first: int, last: int) -> list[Stage]:
        """Return the stages that lie wholly in this range of steps."""
        firsts = self._firsts[bisect_left(self._firsts, first) : bisect_right(self._firsts, last)]
        return [self._stages[one] for one in firsts if self._stages[one].last <= last]

    def end(self, number: int, good: bool) -> list[Stage]:
        """A step has ended, with success or otherwise; the stages whose turn has come with it."""
        stage, root, opened = self.stage_of(number), self.root, []
        for when, first in stage.opens:
            follower = self._stages[first]
            if fulfils(when, good) and follower.waits:
                follower.waits -= 1
                if not follower.waits:
                    root.waits += follower.size
                    opened.append(follower)
        if stage.waits:  # cancelled before its turn: it was not counted yet
            stage.size -= 1
        else:
            root.waits -= 1
        return opened

    def blocks(self, number: int, good: bool) -> bool:
        """Return whether this end of a step stops a stage that other stages wait for, which calls for a ``review``."""
        followers = (self._stages[first] for when, first in self.stage_of(number).opens if not fulfils(when, good))
        return any(follower.waits and follower.opens for follower in followers)

    def unblock(self, firsts: Iterable[int]) -> list[Stage]:
        """Let stages run whatever they still wait for; return those that were waiting."""
        opened = [self._stages[first] for first in sorted(set(firsts)) if first and self._stages[first].waits]
        for stage in opened:
            stage.waits = 0
            self.root.waits += stage.size
        return opened

    def revive(self, number: int) -> None:
        """A step that had failed is queued again."""
        stage = self.stage_of(number)
        self.root.waits += 1
        for when, first in stage.opens:
            follower = self._stages[first]
            if fulfils(when, False) and follower.waits:
                follower.waits += 1
