"""Bulk work gives way to applications that have little to do. Essay: why a light task must not wait at every step.

From its submit to its start a task makes three calls to the store, and each of them gives up the interpreter a dozen
times. Beside threads that store a hundred tasks each, every one of these is a wait, and so is SQLite's one writer: a
call of one millisecond takes ten. Fair turns for single calls do not help, for the task would still wait for one bulk
call at each of its steps.

So a call that moves many tasks is *bulk*, and an application that has made none lately is *light*. While a light one is
around, bulk calls go one at a time, and begin only when no light call is under way or has just ended: the next step of
its task is about to come. A light task then waits for the rest of one bulk call. Small calls never wait here, and
without a light application nobody does.

Nobody starves, and nothing that hangs holds up others: the bulk call whose turn it is waits no longer than its size
allows, and none for more than a second in all. The turn goes round the applications, and their kinds of work, so that
many producers do not crowd out their own workers. What is *urgent* does not wait at all: the start or the end of a task
whose time is limited, which would fail for having waited here.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

BULK = 16
"""Tasks of one call, from which on it gives way."""
LATELY = 2.0
"""Seconds for which a call shows that its application is light, or is not."""
NEXT_STEP = 0.003
"""Seconds after a light call in which the next one is expected."""
PATIENCE = 0.0004
"""Seconds for each of its tasks that a bulk call waits once it is the next."""
COUNTED = 100
"""Most tasks that count for that: all other bulk calls wait behind it."""
LONGEST = 1.0
"""Seconds that it waits in all."""
NEVER = float("-inf")


class _Waiting(NamedTuple):
    tasks: int
    since: float
    go: asyncio.Event


class Precedence:
    """When the calls of a node that move tasks may begin. On the loop's thread."""

    def __init__(self) -> None:
        self._lines: OrderedDict[tuple[str, str], deque[_Waiting]] = OrderedDict()
        """By application and kind of work, in the order of their turns."""
        self._light: OrderedDict[str, float] = OrderedDict()
        """When each light application last moved a task; the latest one is last."""
        self._heavy: dict[str, float] = {}
        """When each application last made a bulk call."""
        self._under_way = 0
        """Bulk and light calls."""
        self._light_ended = self._bulk_began = NEVER
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def turn(self, application: str, kind: str, tasks: int, *, urgent: bool = False) -> AsyncIterator[None]:
        """Around a call that moves about so many tasks."""
        clock = asyncio.get_running_loop().time
        if tasks >= BULK:
            self._heavy[application] = clock()
            self._light.pop(application, None)
            line, call = (application, kind), _Waiting(tasks, clock(), asyncio.Event())
            self._lines.setdefault(line, deque()).append(call)
            if urgent:
                self._begin(line, call)
            try:
                await self._wait(line, call)
                yield
            finally:
                self._begin(line, call)  # one that was cancelled leaves its line
                self._end()
        elif clock() - self._heavy.get(application, NEVER) < LATELY:
            yield
        else:
            if tasks:
                self._light[application] = clock()
                self._light.move_to_end(application)
            self._under_way += 1
            try:
                yield
            finally:
                self._light_ended = clock()
                self._end()

    def hurry(self, application: str, kind: str) -> None:
        """Let these calls begin now: something urgent waits for the end of one."""
        line = (application, kind)
        for call in tuple(self._lines.get(line, ())):
            self._begin(line, call)

    async def _wait(self, line: tuple[str, str], call: _Waiting) -> None:
        self._admit()
        latest = asyncio.get_running_loop().call_later(LONGEST, self._begin, line, call)
        try:
            await call.go.wait()
        finally:
            latest.cancel()

    def _begin(self, line: tuple[str, str], call: _Waiting) -> None:
        """Take a call out of its line, unless it has begun."""
        if call.go.is_set():
            return
        call.go.set()
        self._under_way += 1
        rest = self._lines.pop(line)
        rest.remove(call)
        if rest:
            self._lines[line] = rest

    def _end(self) -> None:
        self._under_way -= 1
        self._admit()

    def _admit(self) -> None:
        """Let those begin whose time has come, and look again when the next one's does."""
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        while self._lines:
            line, calls = next(iter(self._lines.items()))
            now, due = loop.time(), self._due(calls[0])
            if due > now:
                self._timer = loop.call_later(max(due - now, 0.001), self._admit)  # a loop counts whole milliseconds
                return
            self._bulk_began = now
            self._begin(line, calls[0])

    def _due(self, call: _Waiting) -> float:
        """When the next call begins, as things stand."""
        nobody_light = next(reversed(self._light.values()), NEVER) + LATELY
        latest = min(nobody_light, max(call.since, self._bulk_began) + min(call.tasks, COUNTED) * PATIENCE)
        return latest if self._under_way else min(latest, self._light_ended + NEXT_STEP)
