"""Calls that come together are made together. Essay: leader and follower.

Where each call has a price of its own – a commit that waits for the disk, a round trip, a lock – concurrent callers
should pay it once. Whoever finds nobody at work becomes the *leader*: it takes everybody who is waiting, makes one
call for all of them, hands out the answers, and names the first of those who came meanwhile its successor. A lone
caller pays nothing for it, and there is no thread to start, to stop or to lose in a fork; while a call is under way
the next group forms by itself, so groups grow with the load.

A *long* call is made alone: whoever asks for a little would pay for all that somebody else asks for. After it comes the
first short one in line, with those like it, and then whoever has waited longest. So a short call waits for one long
one at most, and no long one for ever.

An interrupt – Ctrl-C, an alarm whose handler raises – may hit the main thread anywhere in here, and must stay its own:
who is interrupted while it waits leaves the line, and hands the lead on if it has just got it; who is interrupted while
it leads puts the others back in line, so that the next leader makes their call.

Measured for SQLite with 16 callers: a dedicated writer thread is as fast but costs a lone caller a hop (0.12 → 0.14
ms); a plain lock that the releaser can take again makes groups of two.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

from taskmq.errors import TaskMQError
from taskmq.forks import renew_in_forks

T = TypeVar("T")
R = TypeVar("R")


class Call(Generic[T, R]):
    """One caller's wish, and what became of it. Who makes the call gives an ``answer`` or sets ``error``."""

    __slots__ = ("done", "error", "long", "result", "settled", "wake", "wish")

    def __init__(self, wish: T, long: bool = False) -> None:
        self.wish = wish
        self.long = long
        self.wake: threading.Lock | None = None
        """What its caller waits on, if it has to."""
        self.done = False
        self.settled = False
        self.result: R
        self.error: BaseException | None = None

    def answer(self, result: R) -> None:
        """Give the caller this result."""
        self.result = result
        self.settled = True


class Group(Generic[T, R]):
    """Makes calls together: ``together`` is given up to ``limit`` calls at a time and answers each of them.

    A TaskMQError that ``together`` raises is raised to every caller of the group who has no answer yet; anything else
    concerns the leader alone.
    """

    def __init__(self, together: Callable[[Sequence[Call[T, R]]], None], limit: int = 64) -> None:
        self._together = together
        self._limit = limit
        renew_in_forks(self, Group._forget_callers)

    def _forget_callers(self) -> None:
        """Forget all callers: those of a process that was forked are not here."""
        self._mutex = threading.Lock()
        self._waiting: list[Call[T, R]] = []
        self._leader: Call[T, R] | None = None

    def call(self, wish: T, long: bool = False) -> R:
        """Have the wish done, alone or with others, and return its result; raises its error."""
        call: Call[T, R] = Call(wish, long)
        try:
            with self._mutex:
                if self._leader is None:
                    self._leader = call
                else:
                    call.wake = _held_lock()
                    self._waiting.append(call)
            if call.wake is None:  # nobody was at work, so nobody waited
                try:
                    self._together((call,))
                except TaskMQError as error:
                    if _open(call):
                        call.error = error
                self._leave(call)
            else:
                call.wake.acquire()  # until it is done, or this caller's turn to lead
                if not call.done:
                    self._lead(call)
        except BaseException:
            self._leave(call)
            raise
        if call.error is not None:
            raise call.error
        return call.result

    def waiting(self) -> int:
        """How many callers wait for the group that is under way."""
        return len(self._waiting)

    def _lead(self, me: Call[T, R]) -> None:
        group: list[Call[T, R]] = []
        try:
            with self._mutex:
                group = self._waiting
                if len(group) > 1:
                    alike = [me] if me.long else [call for call in group if not call.long]
                    group = alike[: self._limit]
                self._waiting = [call for call in self._waiting if call not in group]
            self._together(group)
        except TaskMQError as error:
            for call in filter(_open, group):
                call.error = error
        except BaseException:
            others = [call for call in group if _open(call) and call is not me]
            with self._mutex:
                self._waiting = others + [call for call in self._waiting if call not in group]
            group = [call for call in group if call not in others]
            raise
        finally:
            self._pass_on(me, group)

    def _pass_on(self, me: Call[T, R], group: Sequence[Call[T, R]]) -> None:
        """Hand the lead to the next one and wake the group; begun again when an interrupt comes in between."""
        interrupt: BaseException | None = None
        while True:
            try:
                with self._mutex:
                    if self._leader is me:
                        self._leader = self._next(me) if self._waiting else None
                    heir = self._leader
                for call in group if heir is None else [*group, heir]:
                    call.done = call.done or call is not heir
                    _wake(call)
                break
            except BaseException as error:
                interrupt = error
        if interrupt is not None:
            raise interrupt

    def _next(self, last: Call[T, R]) -> Call[T, R]:
        """Who of those that wait leads after this one."""
        short = (call for call in self._waiting if last.long and not call.long)
        return next(short, self._waiting[0])

    def _leave(self, call: Call[T, R]) -> None:
        """A caller that was alone or is interrupted leaves; if it has the lead, the next one gets it.

        It may be called again after an interrupt: a leader that is woken twice does not notice.
        """
        with self._mutex:
            if call in self._waiting:
                self._waiting.remove(call)
            if self._leader is call:
                self._leader = self._next(call) if self._waiting else None
            heir = self._leader
        if heir is not None:
            _wake(heir)


def _held_lock() -> threading.Lock:
    lock = threading.Lock()
    lock.acquire()
    return lock


def _wake(call: Call[T, R]) -> None:
    if call.wake is None:  # it never waited
        return
    with suppress(RuntimeError):  # it has been woken already
        call.wake.release()


def _open(call: Call[T, R]) -> bool:
    return not call.settled and call.error is None
